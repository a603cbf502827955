"""Keep the iterate of `minimize` that has the least loss on held-out upper samples."""

import functools
import math
import os
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import nodes
from dbojax._checkpoint import paths, restore, save
from dbojax._helpers import _check, _trees, _warnings
from dbojax._runner import History
from dbojax._solver._questions import Nodes
from dbojax._solver._solution import End, Run
from dbojax._tracing import cache
from dbojax.base import Traffic, Tree, Variables
from dbojax.data import _holdout
from dbojax.nodes import _sites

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
        given: Nodes,
        held: Tree,
        checkpoint: str | os.PathLike | None,
        earlier: Run | None,
    ):
        problem, x0, y0 = given.node
        self.held = held
        self.loss = cache.jit(functools.partial(_loss, problem.upper, y0))
        self.directory = checkpoint and paths.resolve(checkpoint) / "best"
        self.problem = given.problem_digest()
        self.start: Best | None = None  # of a method, whose history has no row for it
        self.best: Best | None = None
        _check.that(
            math.isfinite(self.scored(0, x0, y0).loss) or _trees.finite(held),
            "An upper sample that `hold_out` selects has a missing or infinite value, "
            "so the held-out loss is not finite. Remove or impute such values.",
        )
        same = earlier is not None and earlier.problem in ("", self.problem)
        if earlier and earlier.best and _sites.everywhere(same, held):
            self.best = self._if_current(earlier.best)

    def scored(self, step: int, x: Tree, y: Tree) -> Best:
        """Return an iterate with its held-out loss."""
        return Best(step, float(self.loss(x, y, self.held)), x, y)

    def _if_current(self, old: Best) -> Best | None:
        """Return the best iterate of an earlier call, unless other samples chose it."""
        loss = self.scored(old.step, old.x, old.y).loss
        return old if math.isclose(loss, old.loss, rel_tol=1e-4) else None

    def __call__(self, point: Variables, history: History) -> dict[str, float]:
        """Return the held-out loss of a point."""
        new = self.scored(len(history), point.x, point.y)
        if self.directory and self.best is None and _holdout.LOSS in history:
            self.best = self._if_current(restore(self.directory, new)[1])  # resumed
        if new.loss < (self.best.loss if self.best else math.inf):
            self.best = new
            if self.directory:
                save(self.directory, 0, new)
        return {_holdout.LOSS: new.loss}

    def selected(self, run: Run) -> Run:
        """Return a run at its best iterate, with the traffic of the evaluations."""
        finite = [b for b in (self.best, self.start) if b and math.isfinite(b.loss)]
        if not finite:
            if _holdout.LOSS in run.history:
                message = "No held-out loss is finite, so x is the last iterate."
                _warnings.warn(message)
            return run
        best = min(finite, key=lambda each: each.loss)
        size, n = jnp.result_type(float).itemsize, nodes.count(self.held)
        mean = Traffic(size, 2 * n * size, down=size * bool(run.traffic.down))
        count = 1 + int(np.isfinite(run.history.get(_holdout.LOSS, ())).sum())
        traffic = run.traffic | mean * count
        run = run._replace(best=best, traffic=traffic, problem=self.problem)
        if best.step == len(run.history):
            return run
        if run.end in (End.CONVERGED, End.RUNAWAY, End.BUDGET, End.STOPPED):
            run = run._replace(end=End.SELECTED, advice="")
        losses = run.history.get("hyperobjective") if best.step else None
        loss = math.nan if losses is None else float(losses[best.step - 1])
        return run._replace(x=best.x, y=best.y, loss=loss, lower=None)


def _loss(upper: Callable, y0: Tree, x: Tree, y: Tree, held: Tree) -> jax.Array:
    personal = jax.tree.leaves(y)[0].ndim > jax.tree.leaves(y0)[0].ndim
    return _holdout.loss(upper, x, y, held, personal)
