"""Three SuperNodes run `personal`, and get the solution."""

from deployment import completed, deploy, run

deploy()
completed(run("personal"))
