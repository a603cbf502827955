"""Arithmetic on pytrees, with the same dtype rules for the whole package.

- Sums, means and weights are computed in at least float32, and rounded once.
- Integers, booleans and keys are never mixed: :func:`floating` rejects them by name.
- An infinity in a variable is a constant, such as an attention mask. It stays as it is;
  only a NaN or a new infinity is a sign of divergence.
"""

import copy
import itertools
import math
import operator
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer

from dbojax._helpers import _check
from dbojax.base import Traffic, Tree


def arrays(
    tree: Tree,
    name: str,
    advice: str = "Split a module with `equinox.partition(module, equinox.is_array)`.",
) -> Tree:
    """Return a tree with JAX arrays as leaves."""

    def array(path, leaf):
        try:
            # JAX may use the memory of a NumPy array, which the caller may mutate.
            converted = jnp.array(leaf, copy=isinstance(leaf, np.ndarray))
        except (TypeError, ValueError) as error:
            where, got = jax.tree_util.keystr(path), type(leaf).__name__
            message = f"`{name}{where}` must be an array of numbers; got {got}."
            raise TypeError(f"{message} {advice}".rstrip()) from error
        return unchanged(converted, leaf)

    return jax.tree_util.tree_map_with_path(array, tree)


def unchanged(array: jax.Array, source: Any) -> jax.Array:
    """Return a JAX copy after checking that it has the integers of its source."""
    dtype = getattr(source, "dtype", array.dtype)
    if dtype != array.dtype and getattr(dtype, "kind", "f") in "iu":
        advice = "Write `jax.config.update('jax_enable_x64', True)`, or relabel them."
        same = (np.asarray(array) == source).all()
        _check.that(same, f"Integers beyond 32 bits would be truncated. {advice}")
    return array


def floating(tree: Tree, name: str) -> Tree:
    """Return a variable as JAX arrays after checking that they are floating-point."""
    tree = arrays(tree, name)
    others = ", ".join(
        f"{leaf.dtype} in `{name}{jax.tree_util.keystr(path)}`"
        for path, leaf in jax.tree.leaves_with_path(tree)
        if not jnp.issubdtype(leaf.dtype, jnp.floating)
    )
    advice = "Convert it with `.astype(jnp.float32)`, and keep integers in the batch."
    if any(map(is_key, jax.tree.leaves(tree))):
        advice = "For a model with dropout, use `dbo.models.from_flax(...).params`."
    elif others and any(map(jnp.iscomplexobj, jax.tree.leaves(tree))):
        advice = (
            "Pass a complex v as the pair `(v.real, v.imag)`, and join the two with "
            "`jax.lax.complex` in the objectives."
        )
    _check.that(
        not others,
        f"`{name}` must hold floating-point arrays; got {others}. {advice}",
    )
    return tree


def start(x: Tree, y: Tree) -> tuple[Tree, Tree]:
    """Return the initial x and y of a method as JAX arrays after checking them."""
    x, y = floating(x, "x"), floating(y, "y")
    _check.stacked({"x": x, "y": y}, "x and y")
    return x, y


def ceil_div(a: Any, b: Any) -> Any:
    """Return ``a / b`` rounded up, exactly, for integers or integer arrays."""
    return (a + b - 1) // b


def root(square: jax.Array) -> jax.Array:
    """Return the square root, with derivative 0 at 0 as a norm needs it.

    The derivative of ``jnp.sqrt`` is infinite there, and NaN after the chain rule.
    """
    zero = square == 0
    return jnp.where(zero, 0, jnp.sqrt(jnp.where(zero, 1, square)))


def dot(a: jax.Array, b: jax.Array) -> jax.Array:
    """Return ``jnp.vdot`` in at least float32, without flattening sharded arrays."""
    axes, wide = tuple(range(a.ndim)), jnp.promote_types(wide_dtype(a), b.dtype)
    # Squares overflow early in float16, and a GPU may round float32 to fewer bits.
    return jax.lax.dot_general(a.conj(), b, ((axes, axes), ((), ())), "highest", wide)


def norm(tree: Tree) -> jax.Array:
    """Return the Euclidean norm over all leaves; zero for an empty tree."""
    squares = (dot(a, a).real for a in map(jnp.asarray, jax.tree.leaves(tree)))
    return root(sum(squares, start=jnp.zeros(())))


def clip(radius: float) -> Callable[[Tree], Tree]:
    """Return the projection of a tree onto the ball of this radius."""
    _check.positive(radius, "clip")

    def project(v):
        length = norm(v)
        longer = length > radius
        # An infinite radius, or a length of 0, must not be divided.
        factor = jnp.where(longer, radius / jnp.where(longer, length, 1), 1)
        return jax.tree.map(lambda leaf: times(factor, leaf), v)

    return project


def far(distance: float | jax.Array, v: Tree, unit: float = 1.0) -> jax.Array:
    """Return whether ``distance`` is too large for a finite difference at ``v``."""
    return distance > 0.3 * jnp.maximum(norm(v), unit)


def perturbed(leaf: jax.Array) -> jax.Array:
    """Move each entry, but keep its sign, on which the domain may depend."""
    noise = jnp.cos(jnp.arange(leaf.size) ** 1.5).reshape(leaf.shape)
    return jnp.where(leaf == 0, noise / 10, leaf * (1 + noise / 4)).astype(leaf.dtype)


def magnitude(v: jax.Array) -> jax.Array:
    """Return ``max(abs(v))``, clipped so that ``1 / result`` is finite and not zero.

    XLA may replace a division by a multiplication with the inverse, and treats
    subnormal inverses as zero.
    """
    tiny = float(jnp.finfo(v.dtype).tiny)
    return jnp.clip(jnp.abs(v).max(initial=0), tiny, 0.25 / tiny)


def eps(tree: Tree) -> float:
    """Return the largest relative rounding error of any leaf."""
    return max(float(jnp.finfo(leaf.dtype).eps) for leaf in jax.tree.leaves(tree))


def finite(tree: Tree) -> jax.Array:
    """Return whether all floating-point entries are finite."""
    floats = [a for a in jax.tree.leaves(tree) if jnp.issubdtype(a.dtype, jnp.inexact)]
    if [leaf.dtype for leaf in floats] == [jnp.float32]:  # e.g. a joined variable
        # Zero or NaN: a CPU adds floats four times as fast as flags.
        return jnp.isfinite(jnp.sum(floats[0] - floats[0]))
    return _all(map(jnp.isfinite, floats), floats)


def _all(masks: Iterable[jax.Array], sources: list) -> jax.Array:
    """Return whether all entries are true, given a mask for each of the sources."""

    def by_leaf(masks: Iterable[jax.Array]) -> jax.Array:
        return jnp.array([mask.all() for mask in masks], bool).all()

    def by_shape(masks: list[jax.Array]) -> jax.Array:  # a reduction takes two kernels
        groups: dict[Any, jax.Array] = {}
        for i, mask in enumerate(masks):
            kind = jax.typeof(mask)
            # A second axis of the mesh may shard each leaf in its own way.
            group = i if len(kind.sharding.mesh.axis_names) > 1 else kind
            groups[group] = groups[group] & mask if group in groups else mask
        return by_leaf(list(groups.values()))

    if len(sources) <= 16:
        return by_leaf(masks)
    if is_traced(sources):
        result = jax.lax.platform_dependent([*masks], cuda=by_shape, default=by_leaf)
    else:
        result = by_leaf(masks)
    return opaque(result)  # a CPU would compile it into each of its uses


def nan_unless_finite(tree: Tree) -> Tree:
    """Return a tree, or NaN throughout: a sparse message could omit a single NaN."""
    good = finite(tree)
    return jax.tree.map(lambda a: jnp.where(good, a, jnp.nan), tree)


def stays_finite(before: Tree, after: Tree) -> jax.Array:
    """Return whether ``after`` is finite, but for the infinities of ``before``."""
    pairs = zip(jax.tree.leaves(before), jax.tree.leaves(after), strict=True)
    floats = [pair for pair in pairs if jnp.issubdtype(pair[1].dtype, jnp.inexact)]
    return _all((jnp.isfinite(new) | (new == old) for old, new in floats), floats)


def size(tree: Tree) -> int:
    """Return the number of entries over all leaves, which may be shapes."""
    return sum(math.prod(leaf.shape) for leaf in jax.tree.leaves(tree))


def nbytes(tree: Tree) -> int:
    """Return the number of bytes of all leaves, which may be shapes."""
    return sum(
        math.prod(leaf.shape) * leaf.dtype.itemsize for leaf in jax.tree.leaves(tree)
    )


def times(scalar: float | jax.Array, leaf: jax.Array) -> jax.Array:
    """Return ``scalar * leaf``, computed in at least float32, in the leaf's dtype."""
    product = jnp.asarray(scalar, wide_dtype(leaf)) * widened(leaf)
    return product.astype(leaf.dtype)


def difference(a: Tree, b: Tree) -> Tree:
    """Return ``a - b`` for two values of a variable; equal infinities cancel."""
    return jax.tree.map(lambda a, b: jnp.where(jnp.isinf(a) & (a == b), 0, a - b), a, b)


def wide_dtype(leaf: jax.Array) -> np.dtype:
    """Return the dtype in which a leaf is summed: at least float32."""
    return jnp.promote_types(leaf.dtype, jnp.float32)


def widened(tree: Tree) -> Tree:
    """Return a tree with dtypes of at least float32."""
    return jax.tree.map(lambda leaf: leaf.astype(wide_dtype(leaf)), tree)


def wide(tree: Tree) -> Tree:
    """Copy a tree, with dtypes of at least float32 for long sums.

    Leaves that have such a dtype are copied as well, so that a state can be donated.
    """
    return jax.tree.map(lambda a: jnp.array(a, wide_dtype(a), copy=True), tree)


def copied(tree: Tree) -> Tree:
    """Copy all leaves, because a state may be donated, and make weak types strong.

    A weakly typed leaf would make JAX trace the second step again.
    """
    return jax.tree.map(lambda a: jnp.array(a, a.dtype, copy=True), tree)


def wide_shapes(tree: Tree) -> Tree:
    """Return the shapes of a tree, with dtypes of at least float32."""
    return jax.tree.map(lambda a: jax.ShapeDtypeStruct(a.shape, wide_dtype(a)), tree)


def scaled(scalar: float | jax.Array, tree: Tree) -> Tree:
    """Return ``scalar * tree``; unlike ``optax.tree.scale``, it keeps the dtypes."""
    return jax.tree.map(lambda leaf: times(scalar, leaf), tree)


def averaged(weight: float | jax.Array, average: Tree, tree: Tree) -> Tree:
    """Return ``(1 - weight) average + weight tree`` in the dtypes of ``average``."""

    def one(old, new):
        new = new.astype(wide_dtype(old))
        return (times(1 - weight, widened(old)) + times(weight, new)).astype(old.dtype)

    return jax.tree.map(one, average, tree)


def ravel(tree: Tree) -> jax.Array:
    """Return all leaves as one vector, in the widest of their dtypes."""
    leaves = jax.tree.leaves(tree)
    if len(leaves) == 1:
        return leaves[0].reshape(-1)
    return jnp.concatenate([leaf.reshape(-1) for leaf in leaves])


def unravel(flat: jax.Array, like: Tree) -> Tree:
    """Undo :func:`ravel`; ``like`` gives shapes and dtypes, arrays or not."""
    return shaped([flat[start:stop] for start, stop in spans(like)], like)


def spans(tree: Tree) -> list[tuple[int, int]]:
    """Return start and stop of each leaf in the vector of all leaves."""
    stops = itertools.accumulate(map(size, jax.tree.leaves(tree)), initial=0)
    return list(itertools.pairwise(stops))


def shaped(vectors: Iterable[jax.Array], like: Tree) -> Tree:
    """Return a tree with the shapes and dtypes of ``like``, given a vector per leaf."""
    leaves, structure = jax.tree.flatten(like)
    return structure.unflatten(
        vector.reshape(leaf.shape).astype(leaf.dtype)
        for vector, leaf in zip(vectors, leaves, strict=True)
    )


def replace(where: Callable[[Tree], Tree], tree: Tree, value: Tree) -> Tree:
    """Return ``tree`` with the part that ``where`` selects replaced by ``value``."""
    leaves, structure = jax.tree.flatten(tree)
    numbers = jax.tree.unflatten(structure, range(len(leaves)))
    places = jax.tree.leaves(where(numbers))
    for place, leaf in zip(places, jax.tree.leaves(value), strict=True):
        leaves[place] = leaf
    return jax.tree.unflatten(structure, leaves)


def is_key(leaf: Any) -> bool:
    """Return whether a leaf holds typed random keys."""
    return isinstance(leaf, jax.Array) and jnp.issubdtype(
        leaf.dtype, jax.dtypes.prng_key
    )


def is_traced(tree: Tree) -> bool:
    """Return whether some leaves have no values yet."""
    return any(isinstance(leaf, Tracer) for leaf in jax.tree.leaves(tree))


def is_abstract(tree: Tree) -> bool:
    """Return whether a tree has a shape in place of an array."""
    return any(isinstance(a, jax.ShapeDtypeStruct) for a in jax.tree.leaves(tree))


def first(tree: Tree) -> Tree:
    """Return the first row of each leaf."""
    return refitted(jax.tree.map(lambda leaf: leaf[0], tree))


def refitted(tree: Tree) -> Tree:
    """Give JAX's sparse matrices the batch axes that their leaves now have.

    Their shape is static, so ``tree.map``, ``scan`` and ``shard_map`` leave it stale.
    """

    def refit(node: Any) -> Any:
        if not _check.is_sparse(node):
            return node
        new, own = copy.copy(node), node.n_sparse + node.n_dense
        new.shape = node.data.shape[: node.n_batch] + node.shape[node.ndim - own :]
        return new

    if not _check.has_sparse(tree):
        return tree
    return jax.tree.map(refit, tree, is_leaf=_check.is_sparse)


def as_row(tree: Tree) -> Tree:
    """Give each leaf a leading axis of length 1."""
    return jax.tree.map(lambda leaf: leaf[None], tree)


def repeat_numbers(state: Tree, n: int) -> Tree:
    """Repeat single numbers in a stacked state for ``n`` workers.

    A user may have set them for all workers, e.g. the learning rate of
    ``optax.inject_hyperparams``.
    """
    return jax.tree.map(
        lambda leaf: leaf if jnp.ndim(leaf) else jnp.broadcast_to(leaf, n), state
    )


def threefry(key: jax.Array) -> jax.Array:
    """Return a key that yields the same samples with and without ``vmap``.

    With the ``rbg`` and ``unsafe_rbg`` generators, JAX samples all rows of a ``vmap``
    from the first key. Two nodes that share a key would then get different samples.
    Such a key is therefore replaced by its first half, a ``threefry2x32`` key. Other
    keys are returned unchanged.

    Args:
        key: one key or an array of keys.

    Examples:
        >>> key = jax.random.key(0, impl="rbg")
        >>> bool(threefry(key) == jax.random.key(0, impl="threefry2x32"))
        True
    """
    if jax.random.key_impl(key) not in ("rbg", "unsafe_rbg"):
        return key
    half = jax.random.key_data(key)[..., :2]
    return jax.random.wrap_key_data(half, impl="threefry2x32")


def reseed(tree: Tree, number: int | jax.Array) -> Tree:
    """Fold a number into all random keys of a tree."""

    def own(leaf):
        if not is_key(leaf):
            return leaf
        keys = threefry(leaf).reshape(-1)
        return jax.vmap(jax.random.fold_in, (0, None))(keys, number).reshape(leaf.shape)

    return jax.tree.map(own, tree)


def where(rows: jax.Array | None, tree: Tree, otherwise: Tree) -> Tree:
    """Return ``tree`` where ``rows`` is true, and ``otherwise`` in the other rows.

    ``rows=None`` returns ``tree``.
    """
    if rows is None:
        return tree

    def choose(a, b):
        return jnp.where(rows.reshape(rows.shape + (1,) * (a.ndim - rows.ndim)), a, b)

    return jax.tree.map(choose, tree, otherwise)


def select(condition: jax.Array, tree: Tree, otherwise: Tree) -> Tree:
    """Return one of two trees; by a single operation if their types are equal."""
    types = ([*map(jax.typeof, jax.tree.leaves(a))] for a in (tree, otherwise))
    if operator.eq(*types):
        return jax.lax.cond(condition, lambda: tree, lambda: otherwise)
    return jax.tree.map(lambda a, b: jnp.where(condition, a, b), tree, otherwise)


def opaque(tree: Tree) -> Tree:
    """Return arrays whose origin is hidden from XLA on CPUs.

    It would copy constants and cheap computations into each kernel that uses them.
    """
    barrier = jax.lax.optimization_barrier
    return jax.lax.platform_dependent(tree, cpu=barrier, default=lambda tree: tree)


def apart(f: Callable[[Tree], Tree], v: Tree) -> Tree:
    """Return ``f(v)``, which a CPU does not fuse with its neighbors.

    A fusion of rows with leaves of other shapes is not vectorized, and takes ten times
    as long as a copy.
    """
    return opaque(f(opaque(v)))


def stack_present(rows: Mapping[int, Tree], numbers: Iterable[int], like: Tree) -> Tree:
    """Stack the trees of these numbers on the host, with zeros for missing ones."""
    zeros = jax.tree.map(lambda a: np.zeros(a.shape, a.dtype), like)
    return jax.tree.map(lambda *a: np.stack(a), *(rows.get(i, zeros) for i in numbers))


def by_row(f: Callable, *args: Tree) -> Tree:
    """Return ``jax.vmap(f)(*args)``; for a single row, call ``f`` itself.

    This is traced in less time, and a TPU is much faster on (d,) than on (1, d).
    """
    if {len(leaf) for leaf in jax.tree.leaves(args)} != {1}:
        return jax.vmap(f)(*refitted(args))
    result = f(*first(args))
    return jax.tree.map(lambda leaf: jnp.asarray(leaf)[None], result)


def node_mean(tree: Tree) -> Tree:
    """Average over axis 0, the nodes: ``jnp.mean(leaf, axis=0)``.

    On CPU a product with a row of 1/n is faster.
    """
    return jax.tree.map(_mean_of_rows, tree)


@jax.jit(inline=True)  # traced once for each shape
def _mean_of_rows(leaf: jax.Array) -> jax.Array:
    n, dtype = leaf.shape[0], jnp.result_type(leaf, float)  # 1 / n is no integer
    # Flattening would gather a sharded leaf. Numbers become a column, as in the
    # programs whose digests Newton's checkpoints hold.
    rows = widened(leaf.reshape(n, *(leaf.shape[1:] or [1])).astype(dtype))
    mean = jnp.tensordot(
        jnp.full((1, n), 1 / n, rows.dtype), rows, 1, precision="highest"
    )
    return mean.reshape(leaf.shape[1:]).astype(dtype)


def senders(state: Tree) -> list[Tree]:
    """Return the states of the transforms that communicate."""

    def sends(node):
        return isinstance(getattr(node, "traffic", None), Traffic)

    return list(filter(sends, jax.tree.leaves(state, is_leaf=sends)))
