"""Inner solvers that are not written in JAX."""

from __future__ import annotations

from collections.abc import Callable

import jax
import numpy as np

from dbojax._helpers import _check, _trees
from dbojax.base import Tree
from dbojax.hypergradients.inner import Solver


def called(function: Callable, y: Tree, *arguments: Tree) -> Tree:
    """Call a function of NumPy arrays from a program; its result is like y."""
    like = jax.eval_shape(lambda a: a, y)

    def call(*arguments: Tree) -> Tree:
        found = function(*jax.tree.map(np.array, arguments))
        found = jax.tree.map(lambda own, a: np.asarray(a, own.dtype), like, found)
        _check.like(found, like, "the solver's result", "y")
        return found

    def without_keys(leaf: jax.Array) -> jax.Array:
        return jax.random.key_data(leaf) if _trees.is_key(leaf) else leaf

    arguments = jax.tree.map(without_keys, arguments)
    return jax.pure_callback(call, like, *arguments, vmap_method="sequential")


def traceable(inner: Solver, key: jax.Array, x: Tree, y: Tree, batch: Tree) -> Solver:
    """Return a solver as it is, or on the host if it needs concrete values."""
    try:
        jax.eval_shape(lambda key, x, y: inner(key, x, y, batch), key, x, y)
    except jax.errors.JAXTypeError:
        return lambda key, x, y, batch: called(inner, y, key, x, y, batch)
    return inner


def black_box(fit: Callable[[Tree, Tree], Tree], step: float = 0.01) -> Solver:
    r"""Make an inner solver of a function that is not JAX, e.g. of scikit-learn.

    Its forward derivative along a direction v is a difference:

    .. math:: \big(\mathrm{fit}(x + \mu v) - \mathrm{fit}(x)\big) / \mu

    So b directions in one chunk take b + 1 fits, in :func:`dbojax.algorithms.fg2u`,
    :func:`forward` or :func:`forward_gradient`. There is no reverse derivative. If f
    has none in y, like an accuracy, pass the solver to :func:`zeroth_order`.

    Args:
        fit: ``(x, batch) -> y`` on the NumPy arrays of one node, with both levels of a
            ``dbo.Batch``. A fitted model is no array, so return what f reads, such as
            its predictions. Fix its random seeds, or their noise enters the difference.
            Its exceptions reach you inside a ``jax.errors.JaxRuntimeError``.
        step: :math:`\mu`. It must change y by much more than the solver's tolerance.

    Returns:
        A solver for a ``dbo.Problem(upper)``, which needs no lower objective. It reads
        only the shapes and dtypes of the y that it is given.

    Examples:
        >>> solver = black_box(lambda x, batch: np.linalg.solve(batch, x))
        >>> problem = dbo.Problem(lambda x, y, batch: y[0])
        >>> hyper = dbo.hypergradients.forward(problem, solver)
        >>> x, batch = jnp.ones(2), 2 * jnp.eye(2)
        >>> hyper.estimate(jax.random.key(0), x, x, (), batch)[0].round(3).tolist()
        [0.5, 0.0]
    """
    _check.function(fit, "fit", "x", "batch")
    _check.positive(step, "step")

    @jax.custom_jvp
    def solve(x: Tree, y: Tree, batch: Tree) -> Tree:
        return called(fit, y, x, batch)

    def difference(x: Tree, v: Tree, here: Tree, batch: Tree) -> Tree:
        there = fit(jax.tree.map(lambda a, b: a + step * b, x, v), batch)
        return jax.tree.map(
            lambda a, b: (np.asarray(b, a.dtype) - a) / step, here, there
        )

    @solve.defjvp
    def _(primals: tuple, tangents: tuple) -> tuple[Tree, Tree]:
        (x, y, batch), here = primals, solve(*primals)
        return here, called(difference, y, x, tangents[0], here, batch)

    return lambda key, x, y, batch: solve(x, y, batch)
