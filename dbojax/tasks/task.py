"""The type of a task: a problem with data, starting point and evaluation."""

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from dbojax._helpers import _check, _printing
from dbojax.base import Batch, Problem, Tree, by_level
from dbojax.data.samplers import Sampler, minibatches
from dbojax.hypergradients.inner import Inner
from dbojax.nodes import node_mean
from dbojax.nodes._padded import Shard


class ClosedForm(NamedTuple):
    """Exact solution of a problem, as functions of x."""

    solution: Callable[[jax.Array], jax.Array]  # x -> y*(x), (dy,)
    value: Callable[[jax.Array], jax.Array]  # x -> Psi(x) = mean_i f_i(x, y*(x))
    hypergradient: Callable[[jax.Array], jax.Array]  # x -> grad Psi(x), (dx,)
    x_star: jax.Array  # the minimizer of Psi, (dx,)


class Task(NamedTuple):
    """A bilevel problem with data, starting point and evaluation.

    ``problem.upper`` takes one node's slice of ``batch.upper``, and ``problem.lower``
    one of ``batch.lower``.
    """

    problem: Problem
    x0: Tree  # start of one node; stack it with `dbo.replicate(task.x0, task.n)`
    y0: Tree
    batch: Batch  # all data, node axis first
    sampler: Callable[[int], Sampler]  # batch_size -> sampler(key, step) -> Batch
    evaluate: Callable[[Any], dict[str, jax.Array]]  # of `method.solution(state)`
    n: int  # number of nodes
    exact: ClosedForm | None = None
    # (x, y, batch, test) -> scores of one value of x and y. Unlike `evaluate` it takes
    # the data as arguments, so that one executable can score many tasks.
    score: Callable[[Tree, Tree, Batch, Tree], dict[str, jax.Array]] | None = None
    test: Tree = None  # data that no node trains on
    # The score that tables show. By default `test_accuracy`, or the first `test_...`.
    main_score: str | None = None
    # Whether more of it is better. By default it is if the name ends in acc, accuracy,
    # auc, f1, precision, recall, recovery or r2.
    maximize: bool | None = None
    tuning_score: str = "validation_loss"  # what tuning selects by; never test data
    # (step size, steps) -> the solver that defines y(x) for methods that unroll it. By
    # default they take gradient steps from the last y.
    inner: Callable[[Any, int], Inner] | None = None

    _repr_pretty_ = _printing.shapes


def from_problem(
    problem: Problem,
    x0: Tree,
    y0: Tree,
    batch: Tree,
    test: Tree = None,
    *,
    score: Callable[[Tree, Tree, Tree], Mapping[str, Any]] | None = None,
    maximize: bool | None = None,
    tuning_score: str = "validation_loss",
) -> Task:
    """Make a task of your own objectives and data, e.g. for ``dbo.bench``.

    Args:
        problem: objectives of one node.
        x0: the start of one node.
        y0: the start of one node.
        batch: the data of all nodes, usually ``dbo.Batch(upper=validation,
            lower=training)``. Leaves are ``(nodes, examples, ...)``.
        test: examples without a node axis, as ``problem.upper`` takes them. If
            ``batch`` is from ``dbo.shards``, the objective gets them as a ``Shard``.
        score: ``(x, y, test) -> dict`` of further scores. Tables show the first.
        maximize: whether more of that score is better.
        tuning_score: the score by which a benchmark tunes, as ``Experiment.tune_by``.
            It must not read the test data.

    Returns:
        A task that scores ``validation_loss`` and ``test_loss`` by the upper objective.

    Examples:
        >>> loss = lambda x, y, rows: jnp.mean((y - rows) ** 2)
        >>> problem = dbo.Problem(loss, lambda x, y, rows: loss(x, y, rows) + x * y**2)
        >>> task = from_problem(problem, 1.0, 0.0, jnp.ones((4, 9)), jnp.full(5, 2.0))
        >>> task.n, float(task.score(1.0, 0.0, task.batch, task.test)["test_loss"])
        (4, 4.0)
    """
    _check.kind(problem, Problem, "problem", "dbo.Problem(upper=f, lower=g)")
    check_untested(tuning_score, "tuning_score")
    x0, y0, batch, test = jax.tree.map(jnp.asarray, (x0, y0, batch, test))
    n, losses, main = _check.stacked(batch, "batch"), upper_losses(problem), None
    if score is not None:
        _check.function(score, "score", "x", "y", "test")
        first = score(x0, y0, test)
        message = "`score` must return a dict, e.g. `{'test_mae': ...}`."
        _check.that(isinstance(first, Mapping) and first, message)
        main = next(iter(first))
        message = "`score` gets test data, so it must not return `validation_loss`."
        _check.that("validation_loss" not in first, message)

    def scores(x: Tree, y: Tree, batch: Tree, test: Tree) -> dict[str, jax.Array]:
        return losses(x, y, batch, test) | dict(score(x, y, test) if score else {})

    return Task(
        problem,
        x0,
        y0,
        batch,
        sampler=functools.partial(minibatches, batch),
        evaluate=at_mean(lambda x, y: scores(x, y, batch, test)),
        n=n,
        score=scores,
        test=test,
        main_score=main,
        maximize=maximize,
        tuning_score=tuning_score,
    )


def check_untested(score: str, argument: str) -> None:
    """Raise an error if the name of a tuning score marks it as a test score."""
    _check.that(
        "test" not in score.split("_"),
        f"`{argument}` must name a score on validation data, got {score!r}.",
    )


def upper_losses(problem: Problem) -> Callable[..., dict[str, jax.Array]]:
    """Return a ``score``: the upper objective on the nodes' data and on test data."""

    def score(x: Tree, y: Tree, batch: Tree, test: Tree) -> dict[str, jax.Array]:
        own = jax.vmap(problem.upper, (None, None, 0))(x, y, by_level(batch)[0])
        if test is None:
            return {"validation_loss": own.mean()}
        test = _like(by_level(batch)[0], test)
        return {"validation_loss": own.mean(), "test_loss": problem.upper(x, y, test)}

    return score


def _like(upper: Tree, test: Tree) -> Tree:
    """Return plain test data as a `Shard`, if the nodes' data are one."""
    if not isinstance(upper, Shard) or isinstance(test, Shard):
        return test
    leaves = jax.tree.leaves(test)
    if len(leaves) != len(jax.tree.leaves(upper.data)):  # e.g. with a mask of its own
        return test
    shapes = [jnp.shape(leaf) for leaf in leaves]
    _check.that(
        all(shapes) and len({shape[0] for shape in shapes}) == 1,
        "`test` needs the same number of samples on axis 0 of all arrays, like the "
        f"data of one node in `dbo.shards`; got shapes {shapes}.",
    )
    return Shard(test, jnp.ones(shapes[0][0], upper.mask.dtype))


def at_mean(measure: Callable[[Tree, Tree], dict]) -> Callable[[Any], dict]:
    """Evaluate a solution at the node means of its x and y.

    Args:
        measure: ``(x, y) -> dict`` of scalars, for one value of each variable.

    Returns:
        A function from ``method.solution(state)`` to the scores, compiled once. It also
        takes a state that has x and y, but no z. Use ``jax.vmap`` for a leading axis of
        seeds.

    Examples:
        >>> evaluate = at_mean(lambda x, y: {"x": x, "y": y})
        >>> solution = jnp.array([0.0, 2.0]), jnp.array([1.0, 5.0])
        >>> {name: float(value) for name, value in evaluate(solution).items()}
        {'x': 1.0, 'y': 3.0}
    """

    @jax.jit
    def measured(x, y):
        return measure(node_mean(x), node_mean(y))

    return lambda solution: measured(*x_and_y(solution))


def x_and_y(solution: Any) -> tuple[Tree, Tree]:
    """Return the stacked x and y of a pair, or of a state that has no other model."""
    _check.that(
        not jax.tree.leaves(getattr(solution, "z", None)),
        "The state does not say whether its y or its z is the trained model. Write "
        "`task.evaluate(method.solution(state))`.",
    )
    return (solution.x, solution.y) if hasattr(solution, "y") else solution
