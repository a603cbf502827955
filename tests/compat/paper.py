"""A user's own paper, whose output directory `outputs.py` records."""

from dbojax import bench
from dbojax.bench import papers

SMALL = {"nodes": 2, "samples": 120, "partition": "iid", "steps": 4, "evaluations": 2}
LINEAR = bench.Experiment(
    task="classification",
    model="linear",
    methods=["amsgrad"],
    seeds=1,
    step_sizes={"amsgrad": (0, 0.05)},
    **SMALL,
)


def square(of):
    return {"square": of**2}


def parts(size):
    of = {"short": 2, "default": 3, "full": 4}[size]
    return {"linear": LINEAR, "square": papers.Measurement(square, {"of": of})}


def report(results):
    outcome, value = results["linear"].outcome("amsgrad"), results["square"]["square"]
    loss = outcome.column("validation_loss")[:, 0]
    yield papers.Claim(
        "The loss decreases", bool(loss[-1] < loss[0]), f"To {loss[-1]}."
    )
    yield papers.Claim("The square is odd", value % 2 == 1, f"It is {value}.", "Even.")
    yield papers.Table.of(results["linear"], "A remark.")
    yield papers.Table(
        "Squares", "Of one number.", [["of", "square"], ["n", f"{value}"]]
    )
    yield papers.Figure("toy-loss", "The loss.", [lambda axes: axes.plot(loss)])


PAPER = papers.Paper("toy", "A toy paper", "Nobody (2025)", parts, report)
