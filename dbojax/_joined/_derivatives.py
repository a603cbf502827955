"""Second derivatives of objectives, in the cheapest mode that is exact.

The field of an equilibrium takes the place of the gradient in y. All products are then
those of its transposed Jacobians, which the hypergradient needs.
"""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.typing import ArrayLike

from dbojax import _joined
from dbojax._helpers import _check, _precision, _trees
from dbojax._tracing import jaxprs, rules
from dbojax.base import Equilibrium, Tree


def differentiable(leaf: jax.Array) -> bool:
    """Return whether a leaf has cotangents: no integers, booleans or random keys."""
    return jnp.issubdtype(jnp.result_type(leaf), jnp.inexact)


def split(tree: Tree) -> tuple[list, list, Callable]:
    """Return the differentiable leaves, the others, and a function that joins both."""
    leaves, structure = jax.tree.flatten(tree)
    moving = [differentiable(leaf) for leaf in leaves]

    def join(free, still):
        free, still = iter(free), iter(still)
        leaves = [next(free) if moves else next(still) for moves in moving]
        return jax.tree.unflatten(structure, leaves)

    pairs = list(zip(moving, leaves, strict=True))
    free = [leaf for moves, leaf in pairs if moves]
    return free, [leaf for moves, leaf in pairs if not moves], join


def field_of(loss: Callable) -> Callable:
    """Return the field of an equilibrium, or else ``jax.grad(loss, 1)``."""
    if not isinstance(loss, Equilibrium):
        return jax.grad(loss, 1)

    def field(x: Tree, y: Tree, batch: Tree) -> Tree:
        value = loss.field(x, y, batch)
        _check.like(value, y, "field(x, y, batch)", "y", dtypes=False)
        return jax.tree.map(lambda a, b: jnp.asarray(a, jnp.result_type(b)), value, y)

    return field


def slope(loss: Callable, x: Tree, y: Tree, batch: Tree) -> ArrayLike:
    """Return `field_of` along unequal entries, since a softmax ignores equal ones."""

    def along(leaf: jax.Array) -> jax.Array:
        return jnp.sum(leaf.ravel() * jnp.cos(jnp.arange(leaf.size)))

    return optax.tree.sum(jax.tree.map(along, field_of(loss)(x, y, batch)))


def as_number(loss: Callable) -> Callable:
    """Return an objective as it is, and the `slope` of a field, for checks of both."""
    return functools.partial(slope, loss) if isinstance(loss, Equilibrium) else loss


def is_symmetric(loss: Callable, x: Tree, y: Tree, batch: Tree) -> bool:
    """Return whether the Jacobian of `field_of` in y is known to be symmetric."""
    return not isinstance(loss, Equilibrium) and rules.commute(loss, x, y, batch)


def products(
    loss: Callable, x: Tree, y: Tree, batch: Tree, v: Tree
) -> tuple[Tree, tuple[Tree, Tree]]:
    r"""Return :math:`\nabla_y g` and :math:`(\nabla^2_{xy} g\,v, \nabla^2_{yy} g\,v)`.

    As second derivatives commute, both products are one directional derivative of both
    gradients, which needs little more memory than a gradient. x and y may only have
    differentiable leaves, and may be joined.
    """
    found = _products(loss, batch, *_joined.split((x, y, v)))
    return _joined.like((y, (x, y)), found)


def gradients(loss: Callable, x: Tree, y: Tree, batch: Tree) -> tuple[Tree, Tree]:
    """Return the gradients in x and in y, which may be joined."""
    return with_gradients(loss, x, y, batch)[1:]


def with_gradients(
    loss: Callable, x: Tree, y: Tree, batch: Tree
) -> tuple[jax.Array, Tree, Tree]:
    """Return the loss, and its :func:`gradients`."""
    value, found = jax.value_and_grad(loss, (0, 1))(*_joined.split((x, y)), batch)
    return value, *_joined.like((x, y), found)


def gradient_in_y(loss: Callable, x: Tree, y: Tree, batch: Tree) -> Tree:
    """Return the second of :func:`gradients`, or the field of an equilibrium."""
    return _joined.like(y, field_of(loss)(*_joined.split((x, y)), batch))


def hessian_in_y(loss: Callable, x: Tree, y: Tree, batch: Tree) -> Callable:
    """Return the last of :func:`products` as a function of v, at a fixed point."""
    x, y = _joined.split((x, y))

    def grad(y: Tree) -> Tree:
        return field_of(loss)(x, y, batch)

    if is_symmetric(loss, x, y, batch):
        return _joined.on_trees(jax.linearize(grad, y)[1])
    pull = jax.vjp(grad, y)[1]
    return _joined.on_trees(lambda v: pull(v)[0])


def _products(loss: Callable, batch: Tree, x: Tree, y: Tree, v: Tree) -> tuple:
    if not is_symmetric(loss, x, y, batch):
        # Custom rules may have no forward derivative. Others, e.g. one that clips
        # gradients, are not the derivative of any function: then the matrix of second
        # derivatives is not symmetric, and only its transpose is right here.
        grad, pull = jax.vjp(lambda x, y: field_of(loss)(x, y, batch), x, y)
        return grad, pull(v)
    (_, grad), tangents = jax.jvp(
        lambda y: jax.grad(loss, (0, 1))(x, y, batch), (y,), (v,)
    )
    return grad, tangents


def gradient(loss: Callable) -> Callable:
    """Return `field_of` with a memory-efficient VJP.

    The VJP stores only the arguments and calls :func:`products`. Cotangents
    reach x, y, the batch, and traced values that the loss closes over. Forward mode is
    not supported; use `field_of`.
    """
    if isinstance(loss, Equilibrium):
        return jax.checkpoint(field_of(loss))

    def grad(x, y, batch):
        function, values = jaxprs.closed(loss, x, y, batch)
        free, still, join = split((values, x, batch))

        def of(free, y, still):
            values, x, batch = join(free, still)
            return function(x, y, batch, *values)

        @jax.custom_vjp
        def at(free, y, still):
            return jax.grad(of, 1)(free, y, still)

        def forward(*args):
            # Calling `at` here mixes up residuals in derivatives of second order
            # through a scan (JAX 0.10).
            return jax.grad(of, 1)(*args), args

        def backward(args, v):
            free, y, still = args
            return *products(of, free, y, still, v)[1], None

        at.defvjp(forward, backward)
        return at(free, y, still)

    return grad


class Curvature(NamedTuple):
    """State of a power iteration on a symmetric matrix."""

    vector: Tree  # unit norm; zero before the first call
    largest: jax.Array  # eigenvalue


def unmeasured(y: Tree) -> Curvature:
    """Return the state before the first call of :func:`measure`."""
    return Curvature(jax.tree.map(jnp.zeros_like, y), jnp.zeros(()))


@_precision.highest
def measure(product: Callable, memory: Curvature) -> Curvature:
    """Continue the power iteration: 30 rounds in the first call, one in later ones.

    ``product`` multiplies a tree by the matrix.
    """
    new = memory.largest == 0
    flat = jax.eval_shape(_trees.ravel, memory.vector)
    start = jax.random.normal(jax.random.key(0), flat.shape, flat.dtype)
    start = _trees.unravel(start, memory.vector)
    vector = jax.tree.map(lambda a, b: jnp.where(new, a, b), start, memory.vector)

    def turn(_, memory):
        image = product(memory.vector)
        length = _trees.norm(image).astype(memory.largest.dtype)
        return Curvature(_trees.scaled(1 / jnp.maximum(length, 1e-30), image), length)

    start = Curvature(_trees.scaled(1 / _trees.norm(vector), vector), memory.largest)
    # Outside the loop, the last round shares its forward pass with the caller's.
    return turn(29, jax.lax.fori_loop(0, jnp.where(new, 29, 0), turn, start))
