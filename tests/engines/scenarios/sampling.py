"""Four SuperNodes run CD-Adam+, two of them in each round."""

from deployment import completed, deploy, run

deploy(4)
completed(run("sampled"))
