"""Source weighting: each node has one source of data, and a target is to be learned."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _check
from dbojax._tracing.cache import jit
from dbojax.base import Problem, Tree
from dbojax.data import samplers
from dbojax.data.padding import shards
from dbojax.nodes import node_mean
from dbojax.nodes._padded import Shard
from dbojax.tasks.task import Task, x_and_y


def source_weights(
    losses: Callable[[Tree, Tree], jax.Array],
    params: Tree,
    sources: Sequence[Tree],
    validation: Tree,
    test: Tree = None,
    *,
    evaluation_batch: int = 256,
) -> Task:
    r"""Learn how much each node's data should count, for the loss on a target sample.

    .. math::
        \min_x f(y^*(x)), \qquad
        y^*(x) = \arg\min_y \textstyle\sum_i \mathrm{softmax}(x)_i\, g_i(y)

    :math:`g_i` is the mean loss on source i, and f that on the validation sample, which
    all nodes hold. The lower objective of node i is
    :math:`n\,\mathrm{softmax}(x)_i g_i`.

    Warning:
        Adam, Muon, sign descent and gradient clipping normalize a gradient. Applied to
        a node's own gradient, as in diffusion or in the inner steps of
        ``dbo.optim.local_updates``, they erase the node's weight. Use
        :func:`dbojax.algorithms.source_weighting`, or average first, with
        ``dbo.strategies.allreduce``.

    Args:
        losses: ``(params, examples) -> (b,)``, one loss per example, of any model.
        params: initial parameters, e.g. adapters, or ``params`` of
            :func:`dbojax.models.from_flax`.
        sources: the examples of each node, as a tree of arrays whose axis 0 counts
            them. The sources may differ in size.
        validation: examples of the target.
        test: other examples of the target, for ``evaluate`` only.
        evaluation_batch: number of examples that ``evaluate`` scores at a time.

    Returns:
        A task whose x are the logits of the weights. ``evaluate`` returns
        ``validation_loss`` and ``test_loss`` of ``method.solution(state)``.

    Examples:
        >>> def losses(mean, rows):
        ...     return (rows - mean) ** 2
        >>> sources = [jnp.ones(8), jnp.full(5, 3.0)]
        >>> task = source_weights(losses, jnp.zeros(()), sources, jnp.ones(4))
        >>> lower = jax.vmap(task.problem.lower, (None, None, 0))
        >>> lower(jnp.log(jnp.array([0.75, 0.25])), task.y0, task.batch.lower).round(3)
        Array([1.5, 4.5], dtype=float64)
    """
    _check.function(losses, "losses", "params", "examples")
    _check.count(evaluation_batch, "evaluation_batch", "examples")
    _check.that(
        isinstance(sources, Sequence) and len(sources) > 1,
        "`sources` must be a list with the examples of at least two nodes.",
    )
    n, numbered = len(sources), []
    for i, examples in enumerate(sources):
        numbered.append((examples, np.full(_count(examples, f"sources[{i}]"), i)))
    size = _count(validation, "validation")
    shape = jax.eval_shape(losses, params, validation).shape
    _check.that(
        shape == (size,),
        f"`losses` must return one loss per example, {(size,)}; got shape {shape}.",
    )
    if test is not None:
        _count(test, "test")
    batch = shards([validation] * n, numbered)

    def upper(x: jax.Array, y: Tree, shard: Shard) -> jax.Array:
        del x
        return shard.mean(losses(y, shard.data))

    def lower(x: jax.Array, y: Tree, shard: Shard) -> jax.Array:
        examples, source = shard.data
        return shard.mean(n * jax.nn.softmax(x)[source] * losses(y, examples))

    @jit
    def mean_loss(y: Tree, examples: Tree) -> jax.Array:
        """Average in batches; the logits of a language model are large."""

        def loss(example: Tree) -> jax.Array:
            return losses(y, jax.tree.map(lambda leaf: leaf[None], example))

        return jax.lax.map(loss, examples, batch_size=evaluation_batch).mean()

    def score(x: Tree, y: Tree, batch: Tree, test: Tree) -> dict[str, jax.Array]:
        del x, batch  # all nodes hold the same validation sample
        sets = {"validation_loss": validation, "test_loss": test}
        return {name: mean_loss(y, s) for name, s in sets.items() if s is not None}

    def evaluate(solution: Any) -> dict[str, jax.Array]:
        return score(None, node_mean(x_and_y(solution)[1]), batch, test)

    def sampler(batch_size: int) -> samplers.Sampler:
        return samplers.minibatches(batch, batch_size)

    problem = Problem(upper, lower)
    return Task(
        problem, jnp.zeros(n), params, batch, sampler, evaluate, n, None, score, test
    )


def _count(examples: Tree, name: str) -> int:
    """Return the number of examples, after checking that there are some."""
    sizes = {np.shape(leaf)[:1] for leaf in jax.tree.leaves(examples)}
    _check.that(
        len(sizes) == 1 and min(sizes) > (0,),
        f"`{name}` needs arrays with the same, positive number of examples on axis 0; "
        f"got shapes {jax.tree.map(np.shape, examples)}.",
    )
    return min(sizes)[0]
