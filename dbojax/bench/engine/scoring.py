"""Score the nodes' own models."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import nodes
from dbojax._helpers import _check, _trees
from dbojax._solver import _truth
from dbojax._tracing import cache
from dbojax.base import Tree
from dbojax.bench._outcomes import SCORES, usual_score
from dbojax.bench.engine.programs import Traced
from dbojax.bench.engine.stacking import Stack, on_one_device
from dbojax.data import _holdout
from dbojax.tasks import Task, _dropout
from dbojax.tasks.task import upper_losses

EXACT = "hypergradient_norm"  # the score of a task with a known solution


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

    Without ``tested``, nothing that depends on test data is computed. With ``sampled``,
    the validation data are a minibatch of that size, the same for all models.
    """

    def __init__(self, task: Task, tested: bool, sampled: int | None = None):
        self.task, self.tested = task, tested
        validation = task.batch
        if sampled:
            sampler = _dropout.without_keys(task)(sampled)
            validation = cache.jit(sampler)(jax.random.key(0), np.int32(0))
        data = on_one_device((validation, task.test))
        score: Any = task.score
        self._of_one = cache.jit(lambda x, y: score(x, y, *data))
        self._traces: dict[Any, Traced] = {}

    def __call__(self, x: Tree, y: Tree) -> dict[str, jax.Array]:
        """Score stacked variables."""
        score, variables = self.traced((x, y)).call, on_one_device((x, y))
        return Stack([score], False).call(scores_of, variables).bound()(variables)

    def traced(self, variables: tuple[Tree, Tree]) -> Traced:
        """Return the function ``(x, y) -> scores`` for variables of these shapes."""
        leaves, structure = jax.tree.flatten(variables)
        shapes = [jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in leaves]
        if (kind := (structure, *shapes)) not in self._traces:
            program, arrays = cache.trace(self.scores, *structure.unflatten(shapes))
            self._traces[kind] = Traced(program, on_one_device(arrays))
        return self._traces[kind]

    def main_score(self) -> str:
        """Return the name of the score that tables show."""
        task: Any = self.task
        shapes = jax.eval_shape(self._of_one, task.x0, task.y0)
        return task.main_score or usual_score([k for k in shapes if not shapes[k].ndim])

    def reads_y(self) -> bool:
        """Return whether the validation loss depends on y; a NaN spreads if it does."""
        unknown = optax.tree.full_like(self.task.y0, jnp.nan)
        return not np.isfinite(self._of_one(self.task.x0, unknown)["validation_loss"])

    def untrained(self, rows: Sequence[int] = (1, 1)) -> dict[str, Any]:
        """Return the scores of the task's start, given so many rows of x and y."""
        scores = self(*self.start(rows))
        return {name: np.asarray(value).tolist() for name, value in scores.items()}

    def start(self, rows: Sequence[int]) -> list[Tree]:
        """Return the task's x and y with so many rows."""

        def repeated(tree: Tree, n: int) -> Tree:
            return jax.tree.map(lambda a: np.broadcast_to(a, (n, *np.shape(a))), tree)

        return list(map(repeated, (self.task.x0, self.task.y0), rows, strict=True))

    def scores(self, x: Tree, y: Tree) -> dict[str, Any]:
        """Compute the scores; this function can be traced."""
        task: Any = self.task
        rows = max(len(leaf) for leaf in jax.tree.leaves((x, y)))
        with_mean = self.tested and rows > 1
        each = _of_models(self._of_one, (x, y), rows, with_mean)
        tuned = ["validation_loss", task.tuning_score]
        tuned = [name for name in tuned if name in each or name not in _truth.NAMES]
        for name in filter(None, (*tuned, task.main_score)):
            _check.that(name in each, f"The task must score `{name}`; got {[*each]}.")
        means = {name: _mean(each[name][:rows]) for name in each}
        if not self.tested:
            stopping = [k for k in (_holdout.LOSS, _holdout.ACCURACY) if k in means]
            return {name: means[name] for name in (*tuned, *stopping)}
        if SCORES in each and rows > 1:  # a node's model on its own test rows
            means[SCORES] = jnp.diagonal(each[SCORES][:rows])
        of_mean = {name: each[name][-1] for name in each} if with_mean else means
        spreads = {"consensus_x": _consensus(x), "consensus_y": _consensus(y)}
        return (
            spreads
            | means
            | {f"mean_model_{k}": v for k, v in of_mean.items() if not jnp.ndim(v)}
        )


def _of_models(score: Callable, variables: Tree, rows: int, with_mean: bool) -> Tree:
    """Return the scores of each node's model, and after them those of the mean model.

    One loop computes all, so ``score`` is compiled once. It ends after the first model
    if all nodes hold the same values, as they do with a server.
    """
    mean = with_mean and nodes.node_mean(variables)

    def of_model(i: Any) -> Tree:
        # A server's variable has one row, also next to the clients' own.
        own = jax.tree.map(lambda a: a[jnp.minimum(i, len(a) - 1)], variables)
        if with_mean:
            own = jax.tree.map(lambda a, m: jnp.where(i < rows, a, m), own, mean)
        return score(*own)

    def add(i: jax.Array, table: Tree) -> Tree:
        later = np.arange(rows + with_mean) >= i

        def filled(column: jax.Array, value: jax.Array) -> jax.Array:
            return jnp.where(later.reshape(-1, *[1] * value.ndim), value, column)

        return jax.tree.map(filled, table, of_model(i))

    if rows == 1:
        return jax.tree.map(lambda value: value[None], of_model(0))
    equal = jnp.array([(a == a[:1]).all() for a in jax.tree.leaves(variables)]).all()
    table = jax.tree.map(
        lambda a: jnp.zeros((rows + with_mean, *a.shape), a.dtype),
        jax.eval_shape(of_model, 0),
    )
    return jax.lax.fori_loop(0, jnp.where(equal, 1, rows + with_mean), add, table)


def _consensus(rows: Tree) -> jax.Array:
    """Return the consensus error; that of equal rows has no rounding error."""
    first = jax.tree.map(lambda a: a[:1], rows)
    return nodes.consensus_error(_trees.difference(*_trees.widened((rows, first))))


def _mean(values: jax.Array) -> jax.Array:
    """Return the mean over axis 0; that of equal values has no rounding error."""
    return jnp.where((values == values[:1]).all(0), values[0], values.mean(0))


def scores_of(score: Callable, solution: tuple[Tree, Tree]) -> dict[str, jax.Array]:
    """Call the traced scores; this is the function of their program."""
    return score(*solution)
