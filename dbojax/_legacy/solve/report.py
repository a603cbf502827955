"""The result of `solve`: a solution, its history and a report."""

from __future__ import annotations

import os
from typing import Any, NamedTuple

import numpy as np

from dbojax import plots
from dbojax._helpers import _trees
from dbojax.base import Traffic, Tree
from dbojax.hypergradients.optimality import Optimality
from dbojax.runner import History


class Result(NamedTuple):
    """Solution of a bilevel problem."""

    x: Tree  # of the seed with the smallest upper loss
    y: Tree  # the lower solution at x
    loss: float  # upper loss at x and y, the mean over the seeds
    history: History  # of the runs that led to x, up to 50 rows each; (rows, seeds)
    upper_step: float
    tried: dict[float, float]  # upper loss after short runs, by step size of x
    cost: float  # of all runs and the search; 1 is the cost of a run of `steps` steps
    ok: bool  # whether the report has no warning
    report: str
    optimality: Optimality | None = None  # of x and y, measured on all data

    def plot(self, x: str = "step", y: str = "upper", **options: Any) -> Any:
        """Plot one column of the history against another, see `dbo.plots.curves`."""
        return plots.curves(self.history, x, y, **options)

    def to_csv(self, path: str | os.PathLike) -> None:
        """Write one line per seed and row of the history."""
        rows, seeds = self.history["upper"].shape
        columns = {"seed": np.tile(np.arange(seeds), rows)} | {
            name: column.ravel() if column.ndim == 2 else np.repeat(column, seeds)
            for name, column in self.history.items()
        }
        History(columns).to_csv(path)


def history_of(ends, n):
    """Join the histories of successive runs. A single node sends no bytes."""
    history, done = History(), 0
    for end in ends:
        every, last = int(end.every[0]), int(end.steps[0])
        step = done + np.minimum(
            every * np.arange(1, 1 + _trees.ceil_div(last, every)), last
        )
        traffic, calls = end.costs
        sent = traffic if n > 1 else Traffic()
        counts = {"message_bytes": sent.message, "total_bytes": sent.total}
        counts |= {"down_bytes": sent.down, "rounds": sent.rounds} | calls._asdict()
        log = {name: np.asarray(a).T[: len(step)] for name, a in end.log.items()}
        counts = {name: step * count for name, count in counts.items()}
        history.append({"step": step} | log | counts)
        done += last
    return history


def warnings_of(choice, start, end, left: Optimality) -> list[str]:
    """Return the reasons not to trust a result."""
    before, loss = start.loss.mean(), end.loss.mean()
    notable = max(0.02 * (before - loss), 1e-3 * abs(loss))
    reasons = {
        "The upper loss did not decrease. Increase `steps`.": not loss < before,
        "The upper loss is still decreasing: hypergradient steps lower it by another "
        f"{left.gain:.2g}. Increase `steps`.": left.gain > notable,
        "Newton's method did not find a minimum of the lower loss in y. It must be "
        "strongly convex: add an l2 term.": not left.ok or not end.left.max() <= 0.01,
        "The best step size is at the edge of the search range. Scale x so that its "
        "entries change by about 1.": choice.edge,
    }
    return [f"Warning: {text}" for text, holds in reasons.items() if holds]


def report_of(choice, start, loss, gain, history, cost, length):
    """Describe the result, its cost, and how to repeat it."""
    steps, sent = (history[name][-1:].sum() for name in ("step", "total_bytes"))
    spread = f" ± {loss.std():.2g} over {len(loss)} seeds" if len(loss) > 1 else ""
    tried = list(choice.tried)
    search = f", after trying {tried[0]:g} to {tried[-1]:g}" if tried else ""
    messages = f" that sent {sent / 1e6:.3g} MB in all" if sent else ""
    more = []
    if gain > 0.03 * max(start - loss.mean(), abs(loss.mean())):
        last = f"The last {length // 2} steps lowered it by {gain:.2g}."
        more = [last + " More steps may lower it further."]
    return [
        f"Upper loss: {start:.4g} at the start, {loss.mean():.4g}{spread} "
        f"after {steps} steps.",
        *more,
        f"Upper step size: {choice.upper_step}{search}.",
        f"Cost: {steps} steps{messages}.",
        f"With the search, as many gradients as {cost:.1f} runs of {length} steps.",
        f"To repeat it without the search, add `upper_step={choice.upper_step}`.",
    ]
