"""PowerSGD and Dion: gradients as products of two thin matrices."""

import functools
import math
from typing import Any, NamedTuple, Unpack

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax import nodes as node_axis
from dbojax._helpers import _check, _printing, _trees, _warnings
from dbojax._tracing.constants import with_rate
from dbojax._transforms.communicate import Place, over_workers
from dbojax._transforms.guards import check_decays, guarded, positive_rate
from dbojax._transforms.places import dense_mean
from dbojax._transforms.states import state_like
from dbojax.base import Traffic, Tree


class _LowRankState(NamedTuple):
    """State of :func:`low_rank_updates`; tuples have one entry per compressed leaf."""

    keys: jax.Array  # (leaves, 2) uint32, data of the keys for random columns
    steps: jax.Array  # (), int32, number of updates
    # A leaf that stacks matrices has one more axis, in front of the rows or columns.
    residual: tuple  # (n, rows, columns), error feedback
    q: tuple  # (columns, rank), start of the next power iteration
    skipped: jax.Array  # (n,) int32, number of updates per worker that were not finite
    traffic: Traffic  # static; one exchange of all workers


@_printing.as_call
def low_rank_updates(
    rank: int,
    *,
    keep: float = 0.0,
    orthonormal: bool = False,
    dimension_numbers: Any = None,
    **place: Unpack[Place],
) -> optax.GradientTransformationExtraArgs:
    r"""Average updates with low-rank messages and error feedback (PowerSGD, Dion).

    Each step makes one power iteration on the mean update. With :math:`M_i` the update
    of worker i plus its residual, as a matrix,

    .. math::
        P = \mathrm{orth}\Bigl(\tfrac1n \textstyle\sum_i M_i Q\Bigr), \quad
        R = \tfrac1n \textstyle\sum_i M_i^\top P, \quad
        e_i \leftarrow M_i - (1 - \mu) P R^\top, \quad Q \leftarrow \bar R,

    where :math:`\bar R` is R with its columns scaled to norm one. The result is
    :math:`P R^\top`. Where a column of R is zero, Q gets a random column, the same on
    all workers. Otherwise the rank would stay lower after a gradient of zero.

    Leaves with fewer than two axes are averaged without compression. An update that is
    not finite is excluded from the mean.

    Args:
        rank: number of columns of P and Q, at most the shorter side of the matrix.
        keep: mu in [0, 1), the fraction of the result that stays in the residual. 0 is
            PowerSGD. Dion uses 0.95, which acts as momentum.
        orthonormal: return :math:`P \bar R^\top`, as Dion does. Then scale the updates
            by ``sqrt(outputs / inputs)``.
        dimension_numbers: the axes that form a matrix, as in ``optax.contrib.muon``:
            ``optax.contrib.MuonDimensionNumbers(reduction_axis, output_axis)``. All
            other axes count matrices. Pass one for all leaves, a tree of them, or a
            function from the parameters to such a tree. Leaves with None are averaged
            without compression.

            By default, a leaf with two axes is a matrix. A leaf with four or more axes
            is the kernel of a convolution, whose last axis counts the outputs. So is
            one with three axes, with a warning: it may also be a stack of layers.
        place: ``nodes``, ``mesh``, ``seed`` and ``axis_name`` of :func:`communicate`.

    Returns:
        An optax transform: it takes one update per worker and returns one update.

    Examples:
        >>> tx, x = low_rank_updates(1, nodes=2), jnp.zeros((3, 4))
        >>> same = jnp.outer(jnp.ones(3), jnp.arange(1.0, 5.0))
        >>> updates, state = tx.update(jnp.stack([same, 0 * same]), tx.init(x), x)
        >>> bool(jnp.allclose(updates, same / 2)), state.traffic.message // x.itemsize
        (True, 7)

        Layers that a scan stacks, and the heads of an attention layer:

        >>> axes = optax.contrib.MuonDimensionNumbers
        >>> params = {"layers": jnp.zeros((6, 3, 4)), "query": jnp.zeros((8, 2, 4))}
        >>> numbers = {"layers": axes(1, 2), "query": axes(0, (1, 2))}
        >>> tx = low_rank_updates(1, dimension_numbers=numbers, nodes=2)
        >>> tx.init(params).traffic.message // x.itemsize  # 6 (3 + 4) + 8 + 2 * 4
        58

    References:
        Vogels, Karimireddy and Jaggi (2019), arXiv:1905.13727, PowerSGD; Ahn et al.
        (2025), arXiv:2504.05295, Dion, following its public code. The random columns
        are ours.
    """
    _check.count(rank, "low_rank_updates(rank)", "columns")
    _check.that(0 <= keep < 1, f"`low_rank_updates` needs 0 <= keep < 1; got {keep}.")

    def start(key, zeros):
        if dimension_numbers is None:
            _warn_of_stacks(node_axis.one(zeros))
        layouts = _layouts(dimension_numbers, zeros)
        residual = tuple(_parts(_trees.wide(zeros), layouts)[0])
        keys = jax.random.split(key, len(residual))
        q = tuple(map(first_q, keys, residual, strict=True))
        iterate = functools.partial(_iterate, layouts)
        return _LowRankState(
            keys=jax.random.key_data(keys),
            steps=jnp.int32(0),
            residual=residual,
            q=q,
            skipped=jnp.int32(0),
            traffic=jax.eval_shape(iterate, zeros, residual, q)[-1],
        )

    def first_q(key, residual):
        *stack, rows, columns = residual.shape[1:]
        shape = *stack, columns, min(rank, rows, columns)
        return jax.random.normal(key, shape, residual.dtype)

    def step(rows, state, mask, **extra):
        del extra
        layouts = _layouts(dimension_numbers, rows)
        matrices, ps, rs, others, _ = _iterate(
            layouts, rows, state.residual, state.q, mask
        )
        steps = optax.safe_increment(state.steps)
        fold_in = jax.vmap(jax.random.fold_in, (0, None))
        keys = fold_in(jax.random.wrap_key_data(state.keys), steps)
        present = node_axis.vmap(_trees.finite)(rows)
        results, residual, q = [], [], []
        for i, (m, p, r) in enumerate(zip(matrices, ps, rs, strict=True)):
            norms = jnp.linalg.norm(r, axis=-2, keepdims=True)
            unit = r / jnp.where(norms > 0, norms, 1)
            product = _product(p, r.mT)
            results.append(_product(p, unit.mT) if orthonormal else product)
            left = m - (1 - keep) * product[None]
            is_sound = jnp.isfinite(norms).all()  # otherwise the step is void
            residual.append(_trees.where(present & is_sound, left, state.residual[i]))
            next_q = _without_zeros(unit, norms, keys[i])
            q.append(jnp.where(is_sound, next_q, state.q[i]))
        state = state._replace(steps=steps, residual=tuple(residual), q=tuple(q))
        return _joined(results, others, rows, layouts), state

    def like(placeholder) -> Any:
        del placeholder  # no field is a tree like the parameters
        return state_like(_LowRankState)

    return over_workers(start, step, like, **place)


def _iterate(layouts, rows, residual, q, mask=None):
    """Make one power iteration.

    Returns:
        M of all workers, P, R, the mean of the other leaves, and traffic.
    """
    updates, others = _parts(rows, layouts)
    matrices = [e + g.astype(e.dtype) for e, g in zip(residual, updates, strict=True)]
    (p, others), traffic = dense_mean(
        (list(map(_product, matrices, q, strict=True)), others), mask
    )
    p = [jnp.linalg.qr(a)[0] for a in p]
    r = [_product(m.mT, a) for m, a in zip(matrices, p, strict=True)]
    if r:
        r, second = dense_mean(r, mask)
        traffic = traffic + second
    return matrices, p, r, others, traffic


def _product(a, b):
    return jnp.matmul(a, b, precision="highest")


def _without_zeros(unit, norms, key):
    """Replace the columns of R that vanish by random ones."""
    largest = norms.max(-1, keepdims=True, initial=0)
    random = jax.random.normal(key, unit.shape, unit.dtype)
    return jnp.where(norms <= 1e-5 * largest, random, unit)


class _Layout(NamedTuple):
    """Axes of one worker's leaf that count matrices, their rows and their columns."""

    stack: tuple[int, ...]
    rows: tuple[int, ...]
    columns: tuple[int, ...]

    def matrices(self, leaf: jax.Array) -> jax.Array:
        """Reshape ``(n, ...)`` to ``(n, rows, columns)``.

        With axes that count matrices it is ``(n, matrices, rows, columns)``.
        """
        axes = [1 + axis for group in self for axis in group]
        sizes = [math.prod(leaf.shape[1 + axis] for axis in group) for group in self]
        shape = sizes if self.stack else sizes[1:]
        return leaf.transpose(0, *axes).reshape(len(leaf), *shape)

    def leaf(self, matrices: jax.Array, shape: tuple[int, ...]) -> jax.Array:
        """Undo :meth:`matrices` for a result, which has no worker axis."""
        axes = [axis for group in self for axis in group]
        sizes = [shape[axis] for axis in axes]
        return matrices.reshape(sizes).transpose(np.argsort(axes))


def _layouts(dimension_numbers, rows) -> list[_Layout | None]:
    """Return the layout of each leaf; None for leaves that are not compressed."""
    params = node_axis.one(rows)
    leaves, structure = jax.tree.flatten(params)
    if dimension_numbers is None:
        return [_default_layout(leaf.shape) for leaf in leaves]
    if callable(dimension_numbers):
        dimension_numbers = dimension_numbers(params)
    if hasattr(dimension_numbers, "reduction_axis"):
        numbers = [dimension_numbers] * len(leaves)
    else:
        numbers = structure.flatten_up_to(dimension_numbers)
    return [_layout(each, a.shape) for each, a in zip(numbers, leaves, strict=True)]


def _warn_of_stacks(params: Tree) -> None:
    """Warn of leaves that may be stacked matrices, and are compressed as one."""
    shapes = [leaf.shape for leaf in jax.tree.leaves(params) if leaf.ndim == 3]
    if shapes:
        _warnings.warn(
            f"A leaf {shapes[0]} is compressed as the kernel of a convolution, whose "
            "last axis counts columns. If its first axis counts matrices, "
            "write `dimension_numbers=optax.contrib.MuonDimensionNumbers(-2, -1)`; for "
            "the heads of an attention layer `MuonDimensionNumbers(0, (1, 2))`; for a "
            "convolution `MuonDimensionNumbers((0, 1), 2)`."
        )


def _default_layout(shape):
    """Return the layout of a matrix, or of the kernel of a convolution."""
    if len(shape) < 2:
        return None
    last = len(shape) - 1
    return _Layout(stack=(), rows=tuple(range(last)), columns=(last,))


def _layout(numbers, shape):
    """Return the layout for the dimension numbers of a leaf."""
    if numbers is None or len(shape) < 2:
        return None
    rows = np.atleast_1d(numbers.reduction_axis).tolist()
    columns = np.atleast_1d(numbers.output_axis).tolist()
    axes = range(len(shape))
    exist = all(-len(shape) <= axis < len(shape) for axis in rows + columns)
    used = [axes[axis] for axis in rows + columns] if exist else []
    _check.that(
        exist and len(set(used)) == len(used),
        f"`dimension_numbers` must name different axes of a leaf {shape}; got "
        f"{numbers}. If leaves need different ones, pass a tree.",
    )
    return _Layout(
        stack=tuple(axis for axis in axes if axis not in used),
        rows=tuple(used[: len(rows)]),
        columns=tuple(used[len(rows) :]),
    )


def _parts(rows, layouts):
    """Return the matrices of the compressed leaves, and the other leaves."""
    pairs = list(zip(jax.tree.leaves(rows), layouts, strict=True))
    matrices = [layout.matrices(leaf) for leaf, layout in pairs if layout]
    others = [leaf for leaf, layout in pairs if not layout]
    return matrices, others


def _joined(matrices, others, rows, layouts):
    """Undo :func:`_parts` for the results, which have no worker axis."""
    matrices, others = iter(matrices), iter(others)
    leaves, structure = jax.tree.flatten(rows)
    restored = [
        layout.leaf(next(matrices), leaf.shape[1:]) if layout else next(others)
        for leaf, layout in zip(leaves, layouts, strict=True)
    ]
    return optax.tree.cast_like(structure.unflatten(restored), rows)


@_printing.as_call
def powersgd(
    learning_rate: optax.ScalarOrSchedule,
    rank: int,
    momentum: float = 0.0,
    *,
    dimension_numbers: Any = None,
    **place: Unpack[Place],
) -> optax.GradientTransformationExtraArgs:
    """PowerSGD: gradient descent with low-rank messages and error feedback.

    Args:
        learning_rate: a number or an optax schedule.
        rank: number of columns of the two factors that are sent.
        momentum: as in ``optax.sgd``. The paper adds the newest gradient once more.
        dimension_numbers: axes that form a matrix, as in :func:`low_rank_updates`; for
            leaves with three or more axes, e.g. layers that a scan stacks.
        place: ``nodes``, ``mesh``, ``seed`` and ``axis_name`` of :func:`communicate`.

    References:
        Vogels, Karimireddy and Jaggi (2019), arXiv:1905.13727.
    """
    check_decays(momentum=momentum)
    no_momentum = isinstance(momentum, int | float) and momentum == 0
    sgd = functools.partial(optax.sgd, momentum=None if no_momentum else momentum)
    descent = with_rate(sgd, positive_rate(learning_rate))
    average = low_rank_updates(rank, dimension_numbers=dimension_numbers, **place)
    return optax.chain(average, guarded(descent))
