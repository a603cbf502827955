"""Batches of a run: one for all steps, from a sampler, or loaded on the host."""

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import checkify

from dbojax._helpers import _check, _trees, _warnings
from dbojax._tracing import cache as programs
from dbojax.base import InnerBatches, State, Tree
from dbojax.data.samplers import fresh_rounds

_LOADED_BYTES = 2**26  # of the batches that one call of the compiled loop gets


class FromHost(NamedTuple):
    """Batches that are loaded on the host."""

    batch_at: Callable[[int], Tree]


def from_host(batch_at: Callable[[int], Tree]) -> FromHost:
    """Load batches on the host, e.g. from files or a NumPy pipeline.

    ``run`` stacks the batches of as many steps as fit into 64 MiB, and at least of one.

    Args:
        batch_at: a function of the index ``0, 1, ...`` that returns the same batch in
            each call, since a resumed run repeats steps. With K local or inner steps,
            step t gives them the indices ``t K, ..., t K + K - 1``. A variable that
            moves once per step gets the index t. The batch holds NumPy arrays, equal
            in all processes, or arrays on the mesh of the state. If it raises
            ``StopIteration`` or ``IndexError``, ``run`` raises a ``ValueError``.

    Examples:
        >>> rows = np.arange(12.0).reshape(4, 3)
        >>> method = lambda key, state, batch: (state + batch, {})
        >>> batches = dbo.from_host(lambda step: rows[step % 4])
        >>> dbo.run(method, jax.random.key(0), jnp.zeros(3), batches, 4)[0].tolist()
        [18.0, 22.0, 26.0]
    """
    _check.function(batch_at, "batch_at", "step")
    return FromHost(batch_at)


def for_local_steps(
    batches: Any,
    count: int | None,
    axis: int = 0,
    is_wrapped: bool = False,
    is_local: bool = False,
) -> Any:
    """Let a sampler or the host give a new batch to ``count`` local steps or rounds.

    These batches are on ``axis``. A fixed batch and ``InnerBatches`` stay as they are.
    If the step ``is_wrapped``, a warning describes the new layout. If it
    ``is_local``, only the metrics read the outer batch, so the host loads none for it.
    """
    is_loaded = isinstance(batches, FromHost)
    if count is None or not (is_loaded or callable(batches)):
        return batches
    if (is_loaded or is_wrapped) and _gives_inner_batches(batches):
        return batches
    if is_wrapped:
        _warnings.warn(
            "The wrapper of `step` gets `dbo.InnerBatches(outer, inner)`. In `inner`, "
            f"axis {axis} counts the {count} local steps or inner rounds, and axis "
            f"{axis + 1} the nodes. If the wrapper allows for that, decorate it with "
            "`functools.wraps(method.step)`. To get one plain minibatch for all of "
            "them, pass the wrapper itself to `dbo.run`, in place of the method."
        )
    if isinstance(batches, FromHost):
        return FromHost(_InnerLoader(batches.batch_at, count, axis, is_local))

    def draw(key: jax.Array, step: Any) -> InnerBatches:
        if isinstance(batch := batches(key, step), InnerBatches):
            return batch
        return _moved(fresh_rounds(batches, count)(key, step), axis)

    return draw


def _gives_inner_batches(batches: FromHost | Callable) -> bool:
    if isinstance(batches, FromHost):
        return isinstance(_loaded(batches.batch_at, 0), InnerBatches)
    first = jax.eval_shape(lambda t: batches(jax.random.key(0), t), np.int32(0))
    return isinstance(first, InnerBatches)


class _InnerLoader(NamedTuple):
    batch_at: Callable[[int], Tree]
    length: int
    axis: int
    is_local: bool

    def __call__(self, step: int) -> InnerBatches:
        first = step * self.length
        inner = stacked(self.batch_at, range(first, first + self.length))
        # Every K-th batch of a cycle through the data may be the same one.
        outer = inner if self.is_local else stacked(self.batch_at, [step])
        return _moved(InnerBatches(_trees.first(outer), inner), self.axis)

    def indices(self, step: int) -> list[int]:
        """Return the indices of a step's batches, each once."""
        inner = list(range(step * self.length, (step + 1) * self.length))
        return inner if self.is_local or step in inner else [step, *inner]


def _moved(batch: InnerBatches, axis: int) -> InnerBatches:
    inner = jax.tree.map(lambda a: jnp.moveaxis(a, 0, axis), batch.inner)
    return batch._replace(inner=inner)


class Source(NamedTuple):
    """Batches of a run."""

    # (first, length, rows=0) -> what the program of these steps gets: one batch, or the
    # first step and the `stacked` batches from the host; () if they call a sampler.
    fetch: Callable[..., Tree]
    data: Tree  # arrays that determine the batches; None for batches from the host
    sampler: Callable | None = None  # (key, step) -> batch
    loader: Callable[[int], Tree] | None = None  # step -> batch
    step_bytes: int = 0  # that the loader returns

    @property
    def on_host(self) -> bool:
        """True if the batches are loaded on the host."""
        return self.loader is not None

    def at_once(self, steps: int) -> int:
        """Divide steps evenly, so that few loaded batches are in memory together."""
        most = _LOADED_BYTES // self.step_bytes if self.step_bytes else steps
        return _trees.ceil_div(steps, _trees.ceil_div(steps, max(most, 1)))

    def reloaded(self, step: int) -> Iterator[Tree]:
        """Load the batches of a step again, each only when it is needed."""
        own: Any = self.loader
        is_inner = isinstance(own, _InnerLoader)
        for t in own.indices(step) if is_inner else [step]:
            yield _trees.first(stacked(own.batch_at if is_inner else own, [t]))


def source(batches: Tree | Callable, key: jax.Array, replicated, last: int) -> Source:
    """Return the source of the batches, after checks up to the last step."""
    if isinstance(batches, FromHost):
        batch = check_last(batches.batch_at, last)

        def fetch(first: int, length: int, rows: int = 0) -> Tree:
            steps = range(first, first + length)
            return np.int32(first), stacked(batches.batch_at, steps, rows)

        size = _trees.nbytes(fetch(last, 1)[1] if batch is None else batch)
        return Source(fetch, None, loader=batches.batch_at, step_bytes=size)
    if not callable(batches):
        advice = "For batches that are loaded on the host, write "
        advice += "`dbo.from_host(batch_at)`."
        data = placed(_trees.arrays(batches, "batches", advice), replicated)
        return Source(lambda *_: data, data)
    _, data = traced_sampler(batches, key, last)
    return Source(lambda *_: (), data, batches)


def batch_types(source: Source, key: jax.Array) -> Tree:
    """Return the shapes and dtypes of a step's batch."""

    def first(data: Tree) -> Tree:
        if source.sampler:
            return source.sampler(key, np.int32(0))
        return jax.tree.map(lambda rows: rows[0], data[1]) if source.on_host else data

    program, shapes = jax.make_jaxpr(first, return_shape=True)(source.fetch(0, 1))
    return jax.tree.unflatten(jax.tree.structure(shapes), program.out_avals)


def traced_sampler(
    sampler: Callable, key: jax.Array, last: int
) -> tuple[programs.Program, list]:
    """Check that a sampler draws new batches; return its program and its arrays."""
    advice = "For batches that are loaded on the host, write `dbo.from_host(batch_at)`."
    _check.function(sampler, "batches", "key", "step", advice=advice)
    program, data = programs.trace(sampler, key, np.int32(0))
    programs.check_repeats(program)
    used = program.uses(arguments=2)  # for each leaf, whether it uses key and step
    advice = "Draw from `jax.random.fold_in(key, step)`, or pass the batch itself."
    moves = used[:, -1].any()
    _check.that(moves, f"`batches` gives the same batch in every step. {advice}")
    if (used[:, -1] & ~used[:, 0]).any():  # data in a fixed order
        check_last(functools.partial(sampler, key), np.int32(last))
    return program, data


def check_last(batch_at: Callable[..., Tree], last: int | np.integer) -> Tree:
    """Check that there are data for the last step: JAX would repeat the last sample.

    Return the shapes of that batch, or None if it cannot be checked.
    """
    load = functools.partial(_loaded, batch_at, last)
    try:
        error, batch = checkify.checkify(load, checkify.index_checks)()
    except jax.errors.JAXTypeError:  # the batch is computed outside of JAX
        return None
    except ValueError as refusal:
        if "vmap-of-while" in str(refusal):  # checkify cannot check such a loop
            return None
        raise
    sizes = list(map(np.size, jax.tree.leaves(batch)))
    good = not error.get() and (any(sizes) or not sizes)  # slices may be empty
    advice = "Write e.g. `data[step % len(data)]`."
    _check.that(good, f"The batch of step {last} is beyond the data. {advice}")
    return jax.eval_shape(lambda: batch)


def _loaded(batch_at: Callable[..., Tree], step: int | np.integer) -> Tree:
    try:
        return batch_at(step)
    except (StopIteration, IndexError) as error:
        raise ValueError(
            f"The loader has run out of batches at step {step}. Select the batch by "
            "the step, e.g. `data[step % len(data)]`, since some are loaded twice, and "
            "each local step or inner round takes its own."
        ) from error


def _kept(leaf):
    """Copy an array at once, since the caller may reuse the memory for the next one."""
    if isinstance(leaf, jax.Array):
        return jax.block_until_ready(jnp.copy(leaf))
    return np.copy(leaf)


def stacked(
    batch_at: Callable[[int], Tree], steps: Sequence[int], length: int = 0
) -> Tree:
    """Load and stack the batches of some steps; the last pads them to ``length``."""

    def stack(*rows):
        if isinstance(rows[0], jax.Array):  # may be on a mesh
            return jnp.stack(rows)
        whole = np.stack(rows)
        return _trees.unchanged(jax.device_put(whole), whole)

    batches = [jax.tree.map(_kept, _loaded(batch_at, step)) for step in steps]
    return jax.tree.map(stack, *batches, *batches[-1:] * (length - len(batches)))


def replicated_like(state: State) -> jax.NamedSharding | None:
    """Return the placement of copies on all devices of the state's mesh, if any."""
    shardings = map(_sharding, jax.tree.leaves(state))
    return next((jax.NamedSharding(s.mesh, jax.P()) for s in shardings if s), None)


def copied(tree: Tree, replicated: jax.NamedSharding | None) -> Tree:
    """Copy a tree, since steps reuse its memory, and place all leaves on the mesh."""
    leaves, structure = jax.tree.flatten(tree)
    if replicated is None:
        copies = _copies(leaves)
    else:
        shardings = [_sharding(leaf) or replicated for leaf in leaves]
        copies = jax.jit(_copies, out_shardings=shardings)(leaves)
    return jax.tree.unflatten(structure, copies)


def adopted(tree: Tree, replicated: jax.NamedSharding | None) -> Tree:
    """Like `copied`, but copy only the leaves whose type or placement must change."""

    def strong(leaf: jax.Array) -> jax.Array:
        return copied(leaf, replicated) if jax.typeof(leaf).weak_type else leaf

    return placed(jax.tree.map(strong, tree), replicated)


def take_over(donated: list, leaves: list, read: Tree, replicated) -> list[jax.Array]:
    """Return leaves that steps may overwrite, and free the other donated arrays.

    Arrays that share their memory with those that the steps ``read`` stay valid.
    """
    used, own = _buffers(read), []
    for leaf in leaves:
        own.append(copied(leaf, replicated) if used & _buffers(leaf) else leaf)
        used |= _buffers(leaf)
    used = _buffers((read, own))
    for leaf in [leaf for leaf in donated if leaf.size and not used & _buffers(leaf)]:
        leaf.delete()
    return own


def _buffers(tree: Tree) -> set[int]:
    """Return the addresses of a tree's JAX arrays; two arrays may share one."""
    arrays = (leaf for leaf in jax.tree.leaves(tree) if isinstance(leaf, jax.Array))
    return {
        s.data.unsafe_buffer_pointer() for a in arrays for s in a.addressable_shards
    }


def placed(tree: Tree, replicated: jax.NamedSharding | None) -> Tree:
    """Copy arrays of one device to the whole mesh, if there is one."""

    def place(leaf):
        return copied(leaf, replicated) if replicated and not _sharding(leaf) else leaf

    return jax.tree.map(place, tree)


def reader(replicated: jax.NamedSharding | None) -> Callable[[list], list[jax.Array]]:
    """Return a function that copies the arrays that a step reads to the devices.

    NumPy arrays are copied in each call, since they may have been changed in place.
    """
    known: dict[int, tuple[jax.Array, jax.Array]] = {}  # id -> JAX array, and its copy

    def fixed(array: Any) -> jax.Array:
        return array if isinstance(array, jax.Array) else jnp.array(array)

    def copy(array: Any) -> jax.Array:
        if id(array) in known:
            return known[id(array)][1]
        if replicated and replicated.mesh.explicit_axes:
            with jax.set_mesh(None):  # a mesh would change the type that was traced
                return fixed(array)
        return placed(fixed(array), replicated)

    def read(arrays: list) -> list[jax.Array]:
        nonlocal known
        pairs = [(array, copy(array)) for array in arrays]
        known = {id(pair[0]): pair for pair in pairs if isinstance(pair[0], jax.Array)}
        return [on_devices for _, on_devices in pairs]

    return read


_copies = jax.jit(_trees.copied)


def _sharding(leaf: Any) -> jax.NamedSharding | None:
    """Return the placement of an array on a mesh; None without a mesh."""
    sharding = getattr(leaf, "sharding", None)
    return sharding if isinstance(sharding, jax.NamedSharding) else None
