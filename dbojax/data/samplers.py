"""Minibatches, as pure functions of (key, step)."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _check, _hashing, _trees
from dbojax._helpers._traits import declare, declared
from dbojax.base import Batch, IndexedBatch, InnerBatches, Tree
from dbojax.data import padding
from dbojax.data.sparse import SparseRows
from dbojax.nodes._participants import taken

__all__ = [
    "Sampler",
    "fresh_rounds",
    "indexed",
    "local",
    "minibatches",
    "paired",
    "with_keys",
]

Sampler = Callable[[jax.Array, Any], Tree]  # (key, step) -> a stacked batch

# Up to this many samples per node are shuffled by sorting. For more, only the entries
# of the permutation that a batch needs are computed.
_SORTED = 256


def _mask(samples: Tree, batch_size: int, axes: int = 2) -> Any:
    """Return the mask of a data set, False for padding; all True if it has none."""
    _check.count(batch_size, "batch_size", "samples")
    _check.that(
        not _check.has_sparse(samples),
        "A sampler cannot draw rows of a BCOO or a BCSR. Pass the full batch, or "
        "`dbo.data.SparseRows.stack(matrices)` with a SciPy matrix for each node.",
    )
    got = {np.shape(leaf)[:axes] for leaf in jax.tree.leaves(samples, _is_sparse)}
    good = len(got) == 1 and len(min(got)) == axes
    _check.that(good, f"All leaves must begin with the same {axes} axes, got {got}.")
    if hasattr(samples, "mask"):
        return samples.mask.astype(bool)
    named = isinstance(samples, Mapping) and "mask" in samples
    _check.that(
        not named,
        "A dictionary's mask would be ignored. Use `dbo.shards`, or a named tuple "
        "with a field `mask`.",
    )
    return np.ones(min(got), bool)


def _with_mask(samples: Tree, valid) -> Tree:
    if not hasattr(samples, "mask"):
        return samples
    return samples._replace(mask=jnp.where(valid, samples.mask, False))


def _is_sparse(leaf: Any) -> bool:
    return isinstance(leaf, SparseRows)


def _take(samples: Tree, rows: jax.Array) -> Tree:
    """Select rows of one node's samples."""

    def take(leaf):
        return leaf.take(rows) if _is_sparse(leaf) else leaf[rows]

    return jax.tree.map(take, samples, is_leaf=_is_sparse)


def _shuffle(key, mask):
    """Order the samples at random, with padding last."""
    return jnp.argsort(jnp.where(mask, jax.random.uniform(key, mask.shape), 2.0))


class _Rows(NamedTuple):
    """The rows of each node's data that hold samples, found once for all steps."""

    size: jax.Array | int  # (n,), number of samples; one number if there is no padding
    table: jax.Array | None  # (n, m), these rows first; None if there is no padding


def _rows(samples: Tree, mask: jax.Array | np.ndarray) -> _Rows:
    if not hasattr(samples, "mask"):
        return _Rows(mask.shape[1], None)
    table = jnp.argsort(~mask, axis=1, stable=True).astype(jnp.uint32)
    return _Rows(jnp.sum(mask, 1, jnp.uint32), table)


@jax.jit  # `run` traces a sampler in each call, and hashing has many operations
def _permuted(
    key: jax.Array, epoch: Any, node: Any, rows: _Rows, positions: jax.Array
) -> jax.Array:
    """Return the rows at some positions of one node's random order in an epoch."""
    seed = _hashing.fold_in(_hashing.fold_in(_hashing.seed_of(key), node), epoch)
    size = jnp.maximum(rows.size, 1).astype(jnp.int32)
    ranks = _hashing.permuted(seed, jnp.minimum(positions, size - 1), size)
    return ranks if rows.table is None else rows.table[ranks].astype(jnp.int32)


def _per_node(choose: Callable, n: int, rows: Tree) -> Tree:
    """Call ``choose(node, rows of this node)`` for all nodes."""
    axes = jax.tree.map(lambda leaf: 0 if jnp.ndim(leaf) else None, rows)
    return jax.vmap(choose, (0, axes))(jnp.arange(n), rows)


def minibatches(
    samples: Tree, batch_size: int, *, ragged: bool = False, by_size: bool = False
) -> Sampler:
    r"""Draw without replacement: each node goes through its data epoch by epoch.

    Node i with :math:`m_i` samples has :math:`B_i = \lceil m_i / b \rceil` batches per
    epoch. Its samples are ordered by a permutation that depends on (key, epoch, i), and
    batch t takes the positions :math:`t, t + B_i, t + 2 B_i, \dots < m_i`. So the sizes
    of a node's batches differ by at most one.

    Args:
        samples: stacked over the nodes: :class:`Samples`, any tree with leaves
            (n, m, ...), e.g. ``(inputs, targets)``, or a ``Batch`` of two data sets.
            Padding is never drawn. From data without a mask, each epoch leaves out up
            to b - 1 random samples per node, so that all batches are full.
        batch_size: b, the largest number of samples per node and batch.
        ragged: ``samples`` is a list with the data of each node, as for
            :func:`dbojax.shards`, or a ``Batch`` of two lists. They are stored without
            padding, on one device, and each batch is a :class:`~dbojax.Shard`. In a
            compiled step, only the rows of the nodes that compute are read.
        by_size: with ``ragged``, weight the nodes by their number of samples.

    Returns:
        ``sampler(key, step)`` returns stacked samples of length b, with a mask if
        ``samples`` has one. Pass the **same key at every step**: the key determines the
        order of all epochs. The cost of a call depends on b, not on the size of the
        data.

    Examples:
        >>> from dbojax.data import Samples
        >>> inputs = jnp.arange(10.0).reshape(2, 5, 1)
        >>> samples = Samples(inputs, jnp.zeros((2, 5), int), jnp.ones((2, 5), bool))
        >>> sampler = minibatches(samples, 2)
        >>> epoch = [sampler(jax.random.key(0), step) for step in range(3)]
        >>> drawn = jnp.concatenate([part.inputs[0][part.mask[0]] for part in epoch])
        >>> jnp.sort(drawn[:, 0]).tolist()
        [0.0, 1.0, 2.0, 3.0, 4.0]
    """
    if isinstance(samples, Batch):
        options = {"ragged": ragged, "by_size": by_size}
        return paired(*(minibatches(own, batch_size, **options) for own in samples))
    if ragged:
        return _unpadded(samples, batch_size, by_size)
    _check.that(not by_size, "For stacked samples, pass `by_size` to `dbo.shards`.")
    masks = _mask(samples, batch_size)
    n, m = masks.shape
    schedule = partial(_schedule, min(batch_size, m), hasattr(samples, "mask"))

    def by_sorting(key, step, node, mask):
        epoch, positions = schedule(step, jnp.sum(mask))
        order = _shuffle(jax.random.fold_in(jax.random.fold_in(key, epoch), node), mask)
        # JAX clamps indices that are out of range, so those samples are masked.
        return order[jnp.minimum(positions, m - 1)], positions < jnp.sum(mask)

    choose, rows = by_sorting, masks
    if m > _SORTED:
        choose, rows = partial(_by_hashing, schedule), _rows(samples, masks)

    def sampler(key, step):
        chosen, valid = _per_node(partial(choose, _trees.threefry(key), step), n, rows)
        drawn = jax.vmap(_take)(samples, chosen)
        return _with_mask(drawn, valid)

    return sampler


def _schedule(
    width: int, has_mask: bool, step: Any, size: Any
) -> tuple[Any, jax.Array]:
    """Return the epoch of a step, and the positions of its batch in the order."""
    # Without a mask all batches are full, and an epoch leaves out the rest.
    rest = width - 1 if has_mask else 0
    batches = jnp.maximum(1, (size + rest) // width)
    return step // batches, step % batches + batches * jnp.arange(width)


def _by_hashing(
    schedule: Callable, key: jax.Array, step: Any, node: Any, rows: _Rows
) -> tuple[jax.Array, jax.Array]:
    """Return the rows of one node's minibatch, and which of them count."""
    size = jnp.asarray(rows.size, jnp.int32)
    epoch, positions = schedule(step, size)
    return _permuted(key, epoch, node, rows, positions), positions < size


def _unpadded(sites: Any, batch_size: int, by_size: bool) -> Sampler:
    """Return `minibatches` of nodes whose rows follow each other in one table."""
    _check.count(batch_size, "batch_size", "samples")
    _check.that(
        type(sites) in (list, tuple) and len(sites) > 0,
        "`ragged=True` needs a list with the data of each node, or a `dbo.Batch` of "
        f"two lists; got {type(sites).__name__}.",
    )
    table, sizes = padding.concatenated(sites, "samples")
    rows, starts = _Rows(jnp.asarray(sizes), None), jnp.asarray(sizes.cumsum() - sizes)
    weights = padding.weights_of(sizes, by_size)
    weights = jnp.asarray(weights, bool if (weights == 1).all() else float)
    schedule = partial(_schedule, min(batch_size, int(sizes.max())), True)

    def of_nodes(key: jax.Array, step: Any, nodes: jax.Array | None) -> padding.Shard:
        choose = partial(_by_hashing, schedule, _trees.threefry(key), step)
        numbers = jnp.arange(len(sizes)) if nodes is None else nodes
        chosen, valid = jax.vmap(choose)(numbers, taken(nodes, rows))
        # XLA fuses this gather with a later one of the participants.
        drawn = _take(
            table, jnp.where(valid, taken(nodes, starts)[:, None] + chosen, -1)
        )
        return padding.Shard(drawn, valid * taken(nodes, weights)[:, None])

    def sampler(key: jax.Array, step: Any) -> padding.Shard:
        return of_nodes(key, step, None)

    declare(sampler, rows=of_nodes)
    return sampler


def indexed(samples: Tree, batch_size: int) -> Sampler:
    """Draw samples with their positions, for oracles with a memory per sample.

    At each step, each node draws b distinct samples. All sets of b samples have the
    same probability, independently of earlier steps.

    Args:
        samples: stacked over the nodes, leaves (n, m, ...): :class:`Samples`, any tree
            without padding, or a ``Batch`` of two data sets. Only a node without
            samples draws padding: always its first b rows, with the ``size`` b.
        batch_size: b, the number of samples per node and batch.

    Returns:
        ``sampler(key, step)`` returns a stacked ``dbo.IndexedBatch``. Positions count
        from the start of the sample axis, padding included.

    Examples:
        >>> sampler = indexed(jnp.arange(10.0).reshape(2, 5), 3)
        >>> batch = sampler(jax.random.key(0), 0)
        >>> bool((batch.data == batch.indices + jnp.array([[0], [5]])).all())
        True
        >>> batch.size.tolist()
        [5, 5]
    """
    if isinstance(samples, Batch):
        return paired(*(indexed(level, batch_size) for level in samples))
    mask = _mask(samples, batch_size)
    if getattr(mask, "is_fully_addressable", True):  # else over several processes
        mask = np.asarray(mask)
    sizes = mask.sum(1)
    fewest = int(sizes.min(initial=mask.shape[1], where=sizes > 0))
    has_empty = not sizes.all()
    if batch_size > fewest:
        message = f"`batch_size` must be at most {fewest}, the samples of the smallest"
        raise ValueError(f"{message} node, got {batch_size}.")
    mask, sizes = jnp.asarray(mask), jnp.asarray(sizes, jnp.int32)
    n, m = mask.shape

    def by_sorting(key, step, node, mask):
        key = jax.random.fold_in(jax.random.fold_in(key, step), node)
        return _shuffle(key, mask)[:batch_size].astype(jnp.int32)

    def by_hashing(key, step, node, rows):
        return _permuted(key, step, node, rows, jnp.arange(batch_size))

    choose, rows = by_sorting, mask
    if m > _SORTED:
        choose, rows = by_hashing, _rows(samples, mask)

    def sampler(key, step):
        indices = _per_node(partial(choose, _trees.threefry(key), step), n, rows)
        if has_empty:
            first = jnp.arange(batch_size, dtype=indices.dtype)[None]
            indices = jnp.where(sizes[:, None] > 0, indices, first)
        data = jax.vmap(_take)(samples, indices)
        return IndexedBatch(indices, data, jnp.maximum(sizes, batch_size))

    return sampler


def local(batch_size: int) -> Callable[[jax.Array, Tree], Tree]:
    """Draw minibatches from the data of one node, passed in each call.

    The b samples of a batch are distinct. All sets of b samples have the same
    probability, independently of earlier batches. A node with fewer samples returns all
    of them, so the mean over a batch is always an unbiased estimate of the node's mean.

    Args:
        batch_size: b, the largest number of samples per batch.

    Returns:
        ``sample(key, data)`` returns data of the same type, of length b, with a mask if
        ``data`` has one. The members of a ``Batch`` are drawn independently of each
        other. Use ``jax.vmap`` with one key per node for stacked data. A call reads the
        whole mask, and only the chosen rows of the other leaves. A pair from
        :func:`with_keys` gets a new key.

    Examples:
        >>> from dbojax.data import Samples
        >>> labels = jnp.arange(5)
        >>> samples = Samples(labels[:, None] / 5, labels, mask=labels < 3)
        >>> batch = local(2)(jax.random.key(0), Batch(upper=samples, lower=samples))
        >>> int(batch.lower.labels.max()) < 3, batch.lower.mask.tolist()
        (True, [True, True])
        >>> local(4)(jax.random.key(0), samples).mask.tolist()
        [True, True, True, False]
    """

    def draw(key, samples):
        match samples:
            case (rows, own) if _trees.is_key(own) and not own.shape:  # of `with_keys`
                key, own = jax.random.split(key)
                return draw(key, rows), own
        mask = _mask(samples, batch_size, axes=1)
        width = min(batch_size, len(mask))
        size = jnp.sum(mask) if hasattr(samples, "mask") else len(mask)
        if len(mask) <= _SORTED:  # padding ranks below all samples
            rank = jnp.where(mask, jax.random.uniform(key, mask.shape), -1)
            _, chosen = jax.lax.top_k(rank, width)
        else:
            chosen = _permuted(key, 0, 0, _Rows(size, None), jnp.arange(width))
            if hasattr(samples, "mask"):  # the row of each sample, by its number
                chosen = jnp.searchsorted(jnp.cumsum(mask), chosen + 1)
        drawn = _take(samples, chosen)
        return _with_mask(drawn, jnp.arange(width) < size)

    def sample(key, data):
        parts, structure = jax.tree.flatten(
            data, lambda part: part is not None and not isinstance(part, Batch)
        )
        keys = jax.random.split(_trees.threefry(key), len(parts))
        drawn = [draw(*pair) for pair in zip(keys, parts, strict=True)]
        return jax.tree.unflatten(structure, drawn)

    return sample


def paired(upper: Sampler, lower: Sampler) -> Sampler:
    """Draw the data of the two levels independently of each other.

    Args:
        upper: sampler of the upper level's data.
        lower: sampler of the lower level's data.

    Returns:
        A sampler of ``Batch(upper, lower)``, with a different key for each level.

    Examples:
        >>> sampler = paired(lambda key, step: "validation", lambda key, step: step)
        >>> sampler(jax.random.key(0), 7)
        Batch(upper='validation', lower=7)
    """

    def sampler(key, step):
        upper_key, lower_key = jax.random.split(key)
        return Batch(upper(upper_key, step), lower(lower_key, step))

    def of_nodes(key, step, nodes):
        own = (partial(declared(each).rows, nodes=nodes) for each in (upper, lower))
        return paired(*own)(key, step)

    if declared(upper).rows and declared(lower).rows:
        declare(sampler, rows=of_nodes)
    return sampler


def with_keys(sampler: Sampler) -> Sampler:
    """Add a random key to the samples of each node, e.g. for dropout.

    Objectives get ``(samples, key)``, with a new key for each step, node and level. All
    evaluations on one batch use the same key, as finite differences and variance
    reduction require.

    Args:
        sampler: of stacked samples, or of a ``Batch`` of them. Apply
            :func:`fresh_rounds` to the result, not before.

    Examples:
        >>> sampler = with_keys(minibatches(jnp.ones((4, 10, 3)), 2))
        >>> samples, keys = sampler(jax.random.key(0), 0)
        >>> samples.shape, keys.shape
        ((4, 2, 3), (4,))
    """

    def keyed(key, batch):
        if isinstance(batch, Batch):
            return Batch(*map(keyed, jax.random.split(key), batch, strict=True))
        _check.that(
            not isinstance(batch, IndexedBatch | InnerBatches),
            f"`with_keys` needs plain samples, got {type(batch).__name__}. "
            "Write e.g. `fresh_rounds(with_keys(minibatches(data, 32)), 10)`.",
        )
        return batch, jax.random.split(key, _check.stacked(batch, "batch"))

    def draw(key, step):
        batch_key, model_key = jax.random.split(_trees.threefry(key))
        return keyed(jax.random.fold_in(model_key, step), sampler(batch_key, step))

    return draw


def fresh_rounds(sampler: Sampler, rounds: int) -> Sampler:
    """Draw a new batch for each of the K inner rounds of a step.

    Inner round k of step t gets batch ``t K + k``, so these rounds go through all data
    epoch by epoch. The rest of step t gets batch t, drawn with another key.

    Args:
        sampler: of one batch.
        rounds: K, the number of inner rounds.

    Returns:
        A sampler of ``InnerBatches(outer, inner)``; ``inner`` has the inner rounds on
        axis 0.

    Examples:
        >>> sampler = fresh_rounds(lambda key, step: jnp.asarray(step), 3)
        >>> batch = sampler(jax.random.key(0), 2)
        >>> batch.outer.tolist(), batch.inner.tolist()
        (2, [6, 7, 8])
    """
    _check.count(rounds, "rounds", "inner steps")

    def draw(key, step):
        outer_key, inner_key = jax.random.split(_trees.threefry(key))
        inner = jax.vmap(sampler, (None, 0))(
            inner_key, step * rounds + jnp.arange(rounds)
        )
        return InnerBatches(sampler(outer_key, step), inner)

    return draw
