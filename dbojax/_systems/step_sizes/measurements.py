"""What a node measures for the step sizes of EF-SOBA+ and C²DFB+.

H is the Hessian of g in y, and S a diagonal preconditioner that equilibrates it: the
rows of S H S have equal norms (Bradley and Murray, 2011, arXiv:1110.2805).
"""

import functools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined
from dbojax._helpers import _trees
from dbojax._helpers._hashing import hashed
from dbojax._joined import _vectors
from dbojax._joined._derivatives import gradient_in_y, hessian_in_y
from dbojax.base import Compressor, Problem, Tree, by_level
from dbojax.compressors import direct
from dbojax.compressors._kernels import seed, uniform

_WIDEST = 48.0  # logarithm of the largest ratio between entries of S²


class Curvatures(NamedTuple):
    """Rayleigh quotients of S H S."""

    largest: jax.Array  # Λ, by power iteration; in a monitor, L
    y: jax.Array  # k along the velocity of y; 0 in odd steps
    z: jax.Array  # the same for z; 0 in even steps

    def relaxed(self, factor: jax.Array) -> Curvatures:
        """Lower Λ by up to this factor, but not below 2 |k|.

        Λ belongs to single workers and batches, and k to their mean. If the step gets
        too long, the velocity turns toward the largest curvature, which k then shows.
        """
        seen = 2 * jnp.abs(self.y + self.z)
        return self._replace(
            largest=jnp.clip(seen, self.largest / factor, self.largest)
        )


class Values(NamedTuple):
    """The upper loss, and r: the residuals of y and z as inner products with z."""

    upper: jax.Array  # f
    y: jax.Array  # z·∇g, which is f(x, y) - F(x) to first order
    z: jax.Array  # z·(Hz - ∇f)
    slope: jax.Array  # z·∇f


class Numbers(NamedTuple):
    """The numbers of a step, which the monitor observes."""

    curvatures: Curvatures
    values: Values
    bend: jax.Array  # β; see `upper.bend`

    def packed(self, step: jax.Array) -> tuple[Curvatures, Values]:
        """Return the released form, with the bend for the unmeasured curvature."""
        found, bend = self.curvatures, self.bend
        if_even, if_odd = found._replace(z=bend), found._replace(y=bend)
        return optax.tree.where(step % 2 == 0, if_even, if_odd), self.values

    @staticmethod
    def unpacked(curvatures: Iterable, values: Iterable, step: jax.Array) -> Numbers:
        """Undo `packed`."""
        sent = Curvatures(*curvatures)
        bend = jnp.where(step % 2 == 0, sent.z, sent.y)
        cleared = Numbers(sent, Values(*values), jnp.zeros_like(bend))
        return Numbers(*cleared.packed(step), bend)


def average(old: Tree, new: Tree, weight: Any, count: jax.Array) -> Tree:
    """Return avg(old, new), a moving average that begins as a plain mean."""
    return _trees.averaged(jnp.maximum(weight, 1 / (count + 1)), old, new)


def inner(a: Tree, b: Tree) -> jax.Array:
    """Return the inner product of two trees, in the default dtype."""
    products = jax.tree.map(_trees.dot, *_trees.widened((a, b)))
    return jnp.asarray(sum(jax.tree.leaves(products)), float)


def direction_of(v: Tree) -> Tree:
    """Return unit(v), which has norm 1 or is zero. No square overflows."""
    largest = jnp.stack([_trees.magnitude(a) for a in jax.tree.leaves(v)]).max()
    v = _trees.scaled(1 / largest, v)
    return _trees.scaled(1 / jnp.maximum(_trees.norm(v), 1), v)


def preconditioner(log_norms: Tree) -> Tree:
    """Return S = exp(-ℓ / 2)."""
    return jax.tree.map(lambda a: jnp.exp(-a / 2), log_norms)


def equilibrated(log_norms: Tree, change: Tree) -> Tree:
    """Return ℓ + Δℓ, normalized."""
    new = normalized(optax.tree.add(log_norms, change))
    return optax.tree.cast_like(new, log_norms)


def normalized(log_norms: Tree) -> Tree:
    """Shift ℓ, so that the mean of exp(ℓ) is 1."""
    if not jax.tree.leaves(log_norms):
        return log_norms
    total = optax.tree.sum(jax.tree.map(jnp.exp, log_norms))
    shift = jnp.log(total / float(_trees.size(log_norms)))
    new = jax.tree.map(lambda a: jnp.maximum(a - shift, -_WIDEST), log_norms)
    return optax.tree.cast_like(new, log_norms)


def values(problem: Problem, x: Tree, y: Tree, z: Tree, d: Any, batch: Tree) -> Values:
    """Return f and r at a point, given its directions ``d`` of y and z."""
    point = _joined.split((x, y))
    f, f_y = jax.value_and_grad(problem.upper, 1)(*point, by_level(batch)[0])
    f_y = _joined.like(y, f_y)
    return Values(jnp.asarray(f, float), inner(z, d[0]), inner(z, d[1]), inner(z, f_y))


def _preconditioned(matrix: Callable, scales: Tree, y: Tree, v: Tree) -> Tree:
    """Return S A S v, for the product with a matrix A that takes trees like y."""
    v = optax.tree.mul(scales, v)
    length = _trees.norm(v) if _trees.eps(y) > 1e-4 else 1  # for half precision
    tangent = _trees.scaled(1 / jnp.where(length > 0, length, 1), v)
    image = matrix(optax.tree.cast_like(tangent, y))
    return _trees.scaled(length, optax.tree.mul(scales, image))


def curvatures(
    problem: Problem,
    key: jax.Array,
    x: Tree,
    y: Tree,
    batch: Tree,
    log_norms: Tree,
    power: Tree,
    velocities: Sequence[Tree],
    weight: jax.Array,
    step: jax.Array,
) -> tuple[Curvatures, Tree, Tree]:
    """Multiply S H S with a random probe, the power iteration's vector and velocities.

    Returns:
        Λ and k; Δℓ for a probe of this ``weight`` w; and the next ``power`` π.
    """
    scales = preconditioner(log_norms)
    hessian = hessian_in_y(problem.lower, x, y, by_level(batch)[1])
    product = functools.partial(_preconditioned, hessian, scales, y)

    def turn(vectors: tuple[Tree, Tree], number: jax.Array) -> tuple[Any, Any]:
        """Multiply ξ, b = π ± q / 2, or û by M; the first two become q and π."""
        probe, power = vectors
        # Without a share of the probe's result, the power iteration is blind to an
        # eigenvalue that grows later.
        share = _trees.scaled(jnp.copysign(0.5, inner(probe, power)), probe)
        select = functools.partial(jax.lax.select_n, number)
        v = jax.tree.map(select, probe, optax.tree.add(power, share), velocity)
        image = product(v)
        unit = direction_of(image)
        gain = inner(unit, image) / jnp.maximum(_trees.norm(v), 0.5)
        new = (optax.tree.where(number == i, unit, a) for i, a in enumerate(vectors))
        return tuple(new), (gain, inner(v, image))

    even = step % 2 == 0
    velocity = direction_of(optax.tree.div(optax.tree.where(even, *velocities), scales))
    # A loop compiles the model once for all three products.
    start, numbers = (_signs(key, scales), power), jnp.arange(3, dtype=jnp.int32)
    (probed, power), (gains, alongs) = jax.lax.scan(turn, start, numbers)
    found = Curvatures(gains[1].astype(float), alongs[2] * even, alongs[2] * ~even)

    def change(a: jax.Array) -> jax.Array:
        excess = jnp.square(math.sqrt(_trees.size(y)) * a) - 1
        return jnp.log1p(_trees.times(weight, excess))

    return found, jax.tree.map(change, probed), power


class Sketch(NamedTuple):
    """Products of M = S J S with random signs, for the Jacobian J of a field."""

    rows: Tree  # M u
    columns: Tree  # M' w; were w equal to u, sums of both could cancel
    unit: Tree  # u / |u|


def sketch(
    problem: Problem, x: Tree, y: Tree, batch: Tree, scales: Tree, step: jax.Array
) -> Sketch:
    """Return a node's sketch. All nodes draw equal signs, so the mean is that of J."""
    key = jax.random.fold_in(jax.random.key(0, impl="threefry2x32"), step)
    u, w = (_signs(own, scales) for own in jax.random.split(key))
    transposed = hessian_in_y(problem.lower, x, y, by_level(batch)[1])
    # Unlike forward mode, this also passes through a `custom_vjp`.
    pull = jax.vjp(transposed, optax.tree.zeros_like(y))[1]
    return Sketch(
        _preconditioned(lambda v: pull(v)[0], scales, y, u),
        _preconditioned(transposed, scales, y, w),
        direction_of(u),
    )


def smoothness(
    problem: Problem, key: jax.Array, x: Tree, y: Tree, batch: Tree
) -> jax.Array:
    """Return the smoothness of f and of g in y; both are 0 unless both are finite.

    Each comes from two power iterations on differences of gradients. The gradients
    themselves would not do, since y may start at a minimum of either objective.
    """
    wide = _trees.widened(y)
    length = _trees.norm(wide)
    radius, signs = 0.03 * jnp.maximum(length, 1), _signs(key, wide)

    def norms(loss: Callable, rows: Tree) -> tuple[jax.Array, jax.Array]:
        """Return the norm of the gradient, and the smoothness."""

        def turn(carry: tuple, is_first: jax.Array) -> tuple[tuple, jax.Array]:
            at_y, v = carry
            shifted = optax.apply_updates(y, _trees.scaled(radius, direction_of(v)))
            image = _trees.difference(gradient_in_y(loss, x, shifted, rows), at_y)
            carry = optax.tree.where(is_first, (image, signs), (at_y, image))
            return carry, _trees.norm(image)

        zeros = optax.tree.zeros_like((wide, wide))
        _, found = jax.lax.scan(turn, zeros, jnp.arange(3) == 0)
        return found[0], found[2] / radius

    (slope, of_f), (_, of_g) = map(norms, problem, by_level(batch), strict=True)
    # A nearly linear f counts as one whose minimum is four lengths of y away.
    far = 4 * jnp.maximum(length, math.sqrt(_trees.size(y)))
    both = jnp.stack([jnp.maximum(of_f, slope / far), of_g]).astype(float)
    return jnp.where(jnp.isfinite(both).all(), both, 0)


def _signs(key: jax.Array, like: Tree) -> Tree:
    """Return a tree of random signs."""

    def of_leaf(leaf: jax.Array, seed: jax.Array) -> jax.Array:
        words = hashed(seed, jax.lax.iota(jnp.uint32, leaf.size))
        return (2 * (words >> 31).astype(leaf.dtype) - 1).reshape(leaf.shape)

    seeds = jax.vmap(seed)(jax.random.split(key, _joined.count(like)))
    return _joined.map_leaves(of_leaf, like, rows=seeds)


def contraction(compressor: Compressor | None, like: Tree) -> jax.Array:
    """Measure δ, the share of a flat or a heavy-tailed vector that a message delivers.

    A declared ``delta`` is a worst case, and often a hundred times smaller.
    """
    if compressor is None or not _trees.size(like):
        return jnp.ones(())
    key, like = jax.random.key(0), _trees.wide_shapes(like)
    roundtrip = direct.roundtrip(direct.for_joined(compressor))

    def delivered(v: jax.Array) -> jax.Array:
        sent = roundtrip(key, _vectors.split(v, like), like)
        return 1 - jnp.sum((_vectors.join(sent) - v) ** 2) / jnp.sum(v**2)

    noise = 2 * uniform(key, (_trees.size(like),), jnp.float32) - 1
    signs = jnp.where(noise < 0, -1, 1 + 0 * noise)
    heavy = signs * jnp.log(jnp.maximum(jnp.abs(noise), 1e-9) / 2) ** 2
    least = jax.vmap(delivered)(jnp.stack([signs, heavy])).min()
    return jnp.clip(least, 1 / _trees.size(like), 1).astype(float)
