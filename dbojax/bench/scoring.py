"""Score the nodes' own models."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import _check, nodes
from dbojax._tracing.cache import jit
from dbojax.base import Tree
from dbojax.bench.results import usual_score
from dbojax.tasks import Task
from dbojax.tasks.task import upper_losses

EXACT = "hypergradient_norm"  # the score of a task with a known solution
_VALIDATION = 256  # examples of each node on which every model is validated


def completed(task: Task) -> Task:
    """Return a task with a ``score``, which has the true hypergradient if known."""
    own, exact = task.score or upper_losses(task.problem), task.exact
    if exact is None:
        return task._replace(score=own)

    def score(x: Tree, y: Tree, batch: Tree, test: Tree) -> dict[str, jax.Array]:
        return own(x, y, batch, test) | {EXACT: jnp.linalg.norm(exact.hypergradient(x))}

    if task.main_score is None and task.score is None:
        task = task._replace(main_score=EXACT, tuning_score=EXACT)
    return task._replace(score=score)


class Scorer:
    """A task's scores: their means over the nodes, and those of the mean model.

    Without ``tested``, nothing that depends on test data is computed.
    """

    def __init__(self, task: Task, tested: bool):
        self.task, self.tested = task, tested
        validation = task.batch
        sizes = (leaf.shape[1:2] for leaf in jax.tree.leaves(validation))
        if task.exact is None and any(size > (_VALIDATION,) for size in sizes):
            draw = jit(task.sampler(_VALIDATION))
            validation = draw(jax.random.key(0), np.int32(0))
        self.data = _on_one_device((validation, task.test))
        self._compiled = jit(self.scores)

    def __call__(self, x: Tree, y: Tree) -> dict[str, jax.Array]:
        """Score stacked variables."""
        return self._compiled(*_distinct(_on_one_device((x, y))), *self.data)

    def main_score(self) -> str:
        """Return the name of the score that tables show."""
        task: Any = self.task
        shapes = jax.eval_shape(task.score, task.x0, task.y0, *self.data)
        return task.main_score or usual_score([k for k in shapes if not shapes[k].ndim])

    def untrained(self) -> dict[str, Any]:
        """Return the scores of the task's start, as Python numbers."""
        start = nodes.replicate((self.task.x0, self.task.y0), 1)
        return {name: np.asarray(v).tolist() for name, v in self(*start).items()}

    def scores(self, x: Tree, y: Tree, validation: Tree, test: Tree) -> dict[str, Any]:
        """Compute the scores; this function can be traced."""
        task: Any = self.task
        # A server's variable has one row, also next to the clients' own.
        rows = max(len(leaf) for leaf in jax.tree.leaves((x, y)))
        own = jax.tree.map(lambda a: jnp.broadcast_to(a, (rows, *a.shape[1:])), (x, y))
        each = jax.lax.map(lambda xy: task.score(*xy, validation, test), own)
        for name in filter(
            None, ("validation_loss", task.tuning_score, task.main_score)
        ):
            _check.that(name in each, f"The task must score `{name}`; got {[*each]}.")
        means = {name: each[name].mean(0) for name in each}
        if not self.tested:
            return {
                name: means[name] for name in ("validation_loss", task.tuning_score)
            }
        of_mean = (
            means if rows == 1 else task.score(*nodes.node_mean(own), validation, test)
        )
        return means | {
            f"mean_model_{k}": v for k, v in of_mean.items() if not jnp.ndim(v)
        }


def _on_one_device(tree: Tree) -> Tree:
    return jax.device_put(tree, jax.devices()[0])


def _distinct(variables: Tree) -> Tree:
    """Return one row if all nodes hold the same values, as they do with a server."""
    leaves, structure = jax.tree.flatten(variables)
    arrays = list(map(np.asarray, leaves))
    if all((array == array[:1]).all() for array in arrays):
        return _on_one_device(structure.unflatten(array[:1] for array in arrays))
    return variables
