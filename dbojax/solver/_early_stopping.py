"""Keep the iterate of `minimize` that has the least loss on held-out upper samples."""

from __future__ import annotations

import functools
import math
import os
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import nodes
from dbojax._tracing import cache
from dbojax.base import Traffic, Tree, Variables
from dbojax.checkpoint import paths, restore, save
from dbojax.data import _holdout
from dbojax.runner import History
from dbojax.solver._solution import End, Run

EVALUATIONS = 20  # of a method's run, at least


class Best(NamedTuple):
    """An iterate with its held-out loss."""

    step: int
    loss: float
    x: Tree
    y: Tree


class EarlyStopping:
    """A callback that scores each point; a checkpoint keeps the best in ``best/``."""

    def __init__(
        self,
        upper: Callable,
        y0: Tree,
        held: Tree,
        checkpoint: str | os.PathLike | None,
        earlier: Run | None,
    ):
        self.held, self.loss = held, cache.jit(functools.partial(_loss, upper, y0))
        self.directory = checkpoint and paths.resolve(checkpoint) / "best"
        self.best: Best | None = earlier.best if earlier else None

    def __call__(self, point: Variables, history: History) -> dict[str, float]:
        """Return the held-out loss of a point."""
        loss = float(self.loss(point.x, point.y, self.held))
        new = Best(len(history), loss, point.x, point.y)
        if self.directory and self.best is None and _holdout.LOSS in history:
            _, self.best = restore(self.directory, new)  # the run has resumed
        if loss < (self.best.loss if self.best else math.inf):
            self.best = new
            if self.directory:
                save(self.directory, 0, new)
        return {_holdout.LOSS: loss}

    def selected(self, run: Run) -> Run:
        """Return a run at its best iterate, with the traffic of the evaluations."""
        if (best := self.best) is None:
            return run
        size, n = jnp.result_type(float).itemsize, nodes.count(self.held)
        mean = Traffic(size, 2 * n * size, down=size * bool(run.traffic.down))
        count = int(np.isfinite(run.history[_holdout.LOSS]).sum())
        run = run._replace(best=best, traffic=run.traffic | mean * count)
        if best.step == len(run.history):
            return run
        if run.end in (End.CONVERGED, End.RUNAWAY, End.BUDGET, End.STOPPED):
            advice = (
                f"x is that of step {best.step}, which has the least held-out loss."
            )
            run = run._replace(end=End.SELECTED, advice=advice)
        losses = run.history.get("hyperobjective")
        loss = math.nan if losses is None else float(losses[best.step - 1])
        return run._replace(x=best.x, y=best.y, loss=loss, lower=None)


def _loss(upper: Callable, y0: Tree, x: Tree, y: Tree, held: Tree) -> jax.Array:
    if jax.tree.leaves(y)[0].ndim > jax.tree.leaves(y0)[0].ndim:  # personal
        return jax.vmap(upper, (None, 0, 0))(x, y, held).mean()
    return _holdout.loss(upper, x, y, held)
