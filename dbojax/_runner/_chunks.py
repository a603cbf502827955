"""The steps of a run, traced and compiled as a loop over one chunk."""

import copy
import functools
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.experimental import multihost_utils

from dbojax import mixing
from dbojax._helpers import _check, _convolutions, _trees
from dbojax._helpers._traits import declared
from dbojax._runner import batches as batching
from dbojax._runner.divergence import Growth, faults, magnitudes, over_own_rows
from dbojax._runner.history import EXTRA_BYTES, History, has_extra_bytes
from dbojax._tracing import cache as programs
from dbojax._tracing import callbacks as host_calls
from dbojax._tracing import executables
from dbojax.base import State, Traffic, Tree, _VaryingTraffic
from dbojax.nodes import _participants

# Steps per chunk if nothing runs between chunks. Each chunk costs the host about a
# millisecond; in longer ones, a run that diverges would stop later.
LONGEST = 2000
EVERY = 50
_SPARE_BYTES = 2**22  # of metrics, up to which a loop has room for longer runs


class Steps:
    """The steps of a run, compiled in chunks."""

    def __init__(
        self, step, source: batching.Source, replicated, history: History, every: int
    ):
        self.step, self.source, self.replicated = step, source, replicated
        self.history, self.growth = history, Growth()
        self.every, self.longest = every, min(every, history.num_steps or every)
        self.remote = replicated and not replicated.is_fully_addressable
        self.program: Any = None
        self.faults: np.ndarray | None = None  # of the state after the last chunk
        self.reader = batching.reader(replicated)
        self.arrays: list[jax.Array] = []  # that the step reads from elsewhere
        self.chunk: Any = None  # the compiled loop
        self.donated: list[jax.Array] = []  # the user's state, until the first chunk
        self.changing = False  # whether any process may compile before any chunk
        self.links: list[np.ndarray] = []  # the tables of the graphs that it uses
        self.read: list = []  # the originals of `arrays`
        self.called: list[Callable] = []  # by the step, if they may be `changing`

    def trace(self, key: jax.Array, state: State, data: Tree) -> None:
        """Trace a step, which reads the present values of everything that it uses."""
        step = functools.partial(take_step, self.step, self.source.sampler)
        batch = _batch(self.source.on_host, data, np.int32(len(self.history)))
        with mixing.recorded_links() as tables:
            program, arrays = programs.trace(step, np.int32(0), key, state, batch)
        self.links = list(tables.values())
        if self.program is None or program.content != self.program.content:
            self.program, self.chunk = program, None
        self.read, self.arrays = arrays, self.reader(arrays)
        if self.changing and program.python:
            # A lambda is new in each trace, and must not compile the loop again.
            self.called[:] = host_calls.of(program.jaxpr)

    def muted(self) -> Steps:
        """Return a copy for `advance`, which logs nothing."""
        other, callbacks = copy.copy(self), host_calls.muted(self.program.jaxpr)
        is_logged = callbacks != host_calls.of(self.program.jaxpr)
        other.called = callbacks if is_logged else self.called
        return other

    def advance(self, state: State, key: jax.Array, first: int, end: int) -> State:
        """Return the state after these steps, which are not recorded."""
        for start in range(first, end, self.longest):
            length = min(self.longest, end - start)
            data = self.source.fetch(start, length, self.longest)
            self.prepare(state, key, data)
            leaves, structure = jax.tree.flatten(state)
            span = np.int32(start), np.int32(length)
            leaves, *_ = self.chunk(leaves, self.arrays, key, data, *span)
            state = jax.block_until_ready(structure.unflatten(leaves))
        return state

    def prepare(self, state: State, key: jax.Array, data: Tree) -> None:
        """Compile the loop if it is new; the state stays valid."""
        if compiles := self.chunk is None:
            leaves, structure = jax.tree.flatten(state)
            begin = time.perf_counter()
            self.chunk = self._compiled(structure, leaves, key, data)
            self.history.compile_seconds += time.perf_counter() - begin
        if self.remote and (compiles or self.changing):
            # New links between CPUs time out after 30 s; compiling may take longer.
            multihost_utils.sync_global_devices("dbojax.run")

    def take(self, length: int, state: State, key: jax.Array, data: Tree):
        """Return state, metrics, whether all is finite, and the time in seconds."""
        leaves, structure = jax.tree.flatten(state)
        first, count = np.int32(len(self.history)), np.int32(length)
        if self.donated:
            read = self.arrays, key, data, self.read
            leaves = batching.take_over(self.donated, leaves, read, self.replicated)
            self.donated = []
        # Comparing counts, not entries, lets the steps reuse the state's memory.
        infinities = (faults(leaves) if self.faults is None else self.faults)[:, 1]
        begin = time.perf_counter()
        results = jax.block_until_ready(
            self.chunk(leaves, self.arrays, key, data, first, count)
        )
        seconds = time.perf_counter() - begin
        leaves, metrics, (before, sizes) = results
        if self.remote:
            before, sizes = over_own_rows(before, 0), over_own_rows(sizes, 1)
        self.faults = found = faults(leaves)
        is_worse = found[:, 0].any() or (found[:, 1] > infinities).any()
        finite = not (is_worse or faults(metrics).any())
        metrics, sizes = jax.tree.map(
            lambda a: np.asarray(a)[:length], (metrics, sizes)
        )
        numbers = len(self.history) + 1 + np.arange(length)
        self.growth.record(before, sizes, numbers, self.history.measure)
        return jax.tree.unflatten(structure, leaves), metrics, finite, seconds

    def _capacity(self, state_leaves: int) -> int:
        """Return the number of rows of metrics; runs with as many share their loop."""
        if self.remote:  # unused rows might cross the links
            return self.longest
        row = _trees.nbytes(self.program.result_types[state_leaves:])
        spare = min(max(self.every, EVERY), LONGEST, _SPARE_BYTES // max(row, 1))
        return max(self.longest, spare)

    def _replicas(self, state: State) -> tuple[str, ...]:
        """Return the fields of the state of which the loop needs only one row."""
        traits = declared(self.step)
        if not traits.common or self.replicated or self.history.runs:
            return ()
        rows = jax.tree.leaves([getattr(state, name) for name in traits.replicas])
        return traits.replicas if _rows_agree(rows) else ()  # users may edit a state

    def _compiled(self, structure, leaves, key, data):
        advice = "To debug under `jax.disable_jit()`, call `method.step` in a loop."
        is_off = jax.config.jax_disable_jit  # type: ignore[attr-defined]
        _check.that(not is_off, f"`run` compiles its steps. {advice}")
        capacity = self._capacity(len(leaves))
        program = self.program.calling(self.called) if self.called else self.program
        placement = self.replicated and tuple(leaf.sharding for leaf in leaves)
        replicas = self._replicas(structure.unflatten(leaves))
        loop = program, structure, self.history.measure, capacity, self.source.on_host
        given = loop, self.replicated, placement, replicas
        chunk = executables.kept(given, lambda: _jitted(*given))
        first = length = np.int32(0)
        with _convolutions.own_program():
            return chunk.lower(leaves, self.arrays, key, data, first, length).compile()


@jax.jit
def _rows_agree(leaves: list[jax.Array]) -> jax.Array:
    """Return whether each leaf has equal rows; only this answer leaves the device."""
    return jnp.array([(a.min(0) == a.max(0)).all() for a in leaves]).all()


def take_step(step, sampler, t, key: jax.Array, state: State, batch: Tree):
    """Take step ``t = 0, 1, ...``; with several keys, take it in one run for each."""
    if key.ndim:
        each = functools.partial(take_step, step, sampler, t)
        return jax.vmap(each, (0, 0, None))(key, state, batch)
    step_key, batch_key = jax.random.split(key)
    batch = sampler(batch_key, t) if sampler else batch
    if declared(step).common and (of_nodes := declared(sampler).rows):
        batch = _participants.on_demand(batch, lambda at: of_nodes(batch_key, t, at))
    result = step(jax.random.fold_in(step_key, t), state, batch)
    if not (isinstance(result, tuple) and len(result) == 2):
        raise TypeError(f"`method` must return `(state, metrics)`, got {result}.")
    state, metrics = result
    check_traffic(metrics)
    return state, _trees.arrays(metrics, "metrics", "")


def check_traffic(metrics: Tree) -> None:
    """Check that no `Traffic` holds traced numbers, which cannot leave a step."""
    leaves = jax.tree.leaves(metrics, lambda leaf: isinstance(leaf, Traffic))
    sizes = (n for leaf in leaves if isinstance(leaf, Traffic) for n in leaf)
    _check.that(
        not any(isinstance(n, Tracer) for n in sizes),
        "A `Traffic` in the metrics must hold Python integers, got traced numbers. "
        "Write `traffic.times(count)` in place of `traffic * count`.",
    )


def _batch(on_host: bool, data: Tree, t) -> Tree:
    """Return the batch of step ``t`` from the data of a chunk."""
    if not on_host:
        return data
    first, rows = data
    return jax.tree.map(lambda rows: rows[t - first], rows)


def _jitted(loop, replicated, placement, replicas) -> Any:
    """Return ``_chunk`` under ``jit``, whose results have the placement of the state.

    So the program fits the next chunk as well. ``loop`` has the first five arguments.
    """
    programs.check_repeats(loop[0])  # so a refused program is not kept
    return jax.jit(
        functools.partial(_chunk, *loop, placement=placement, replicas=replicas),
        donate_argnums=0,
        out_shardings=(placement and list(placement), replicated, None),
    )


def _chunk(
    program,
    structure,
    measure,
    capacity,
    on_host,
    leaves,
    arrays,
    key,
    data,
    first,
    length,
    placement,
    replicas,
):
    """Take steps; return the state's leaves, metrics, and the signs of divergence.

    These are the `magnitudes` before and after each step. Of the ``capacity`` rows,
    those from ``length`` on are zero. The loop carries one row of the state's fields
    ``replicas``, and XLA computes only those of their copies that a step reads.
    """
    by_row = bool(placement) and not placement[0].is_fully_addressable
    whole = jax.tree.unflatten(structure, leaves)

    def on_replicas(f: Callable, state: State) -> State:
        pairs = ((n, getattr(state, n), getattr(whole, n)) for n in replicas)
        fields = {name: jax.tree.map(f, own, like) for name, own, like in pairs}
        return state._replace(**fields) if fields else state

    narrow = functools.partial(on_replicas, lambda a, _: a[:1])
    wide = functools.partial(on_replicas, lambda a, b: jnp.broadcast_to(a, b.shape))

    @jax.jit(inline=True)  # one trace for the shapes and for the loops
    def measured(state, t):
        state, metrics = program(arrays, t, key, wide(state), _batch(on_host, data, t))
        state = narrow(state)
        return state, (metrics, magnitudes(state, metrics, by_row))

    def is_counted(metric: Any) -> bool:
        return isinstance(metric, _VaryingTraffic)  # totals count every step

    def bare(state, t):
        # The compiler then removes the computation of the metrics.
        state, row = measured(state, t)
        metrics, sizes = jax.tree.map(
            lambda a: a if is_counted(a) else jnp.zeros_like(a), row, is_leaf=is_counted
        )
        if has_extra_bytes(metrics):
            metrics[EXTRA_BYTES] = row[0][EXTRA_BYTES]
        return state, (metrics, sizes)

    def loop(step: Callable, start: Any, end: Any, carry: tuple) -> tuple[State, Tree]:
        def recorded(i: jax.Array, carry: tuple) -> tuple[State, Tree]:
            state, row = step(carry[0], first + i)
            if placement and measure > 1:
                # XLA would otherwise gather the rows of all nodes between the loops.
                placed = jax.lax.with_sharding_constraint(
                    jax.tree.leaves(state), list(placement)
                )
                state = structure.unflatten(placed)
            write = jax.lax.dynamic_update_index_in_dim
            return state, jax.tree.map(lambda a, b: write(a, b, i, 0), carry[1], row)

        return jax.lax.fori_loop(start, jnp.minimum(end, length), recorded, carry)

    def period(given: tuple) -> tuple:
        # With a `cond` in each step, XLA would copy the buffers of error feedback.
        i, carry = given
        due = i + (measure - 1 - (first + i) % measure)
        return due + 1, loop(measured, due, due + 1, loop(bare, i, due, carry))

    before = narrow(whole)
    _, row = measured.eval_shape(before, first)
    rows = jax.tree.map(lambda a: jax.lax.broadcast(jnp.zeros_like(a), [capacity]), row)
    if measure == 1:
        end = loop(measured, np.int32(0), length, (before, rows))
    else:
        start = np.int32(0), (before, rows)
        _, end = jax.lax.while_loop(lambda given: given[0] < length, period, start)
    state, (metrics, sizes) = end
    signs = magnitudes(before, metrics, by_row), sizes
    return jax.tree.leaves(wide(state)), metrics, signs
