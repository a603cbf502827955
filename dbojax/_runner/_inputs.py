"""The arguments of a run, checked and brought into the form in which it computes."""

import functools
import os
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from dbojax import _joined
from dbojax._helpers import _check, _trees
from dbojax._runner import batches as batching
from dbojax._runner.history import History
from dbojax._runner.sweeps import SweepStep
from dbojax.base import State


class Options(NamedTuple):
    """The arguments of `run` that shape its loop."""

    num_steps: int
    every: int
    measure: int
    seeds: int | None
    checkpoint: str | os.PathLike | None
    resume: bool | History
    stop_on_nonfinite: bool
    donate: bool

    @property
    def earlier(self) -> History | None:
        """The history that the run continues, if any."""
        return self.resume if isinstance(self.resume, History) else None


def check(key: jax.Array, state: State, batches: Any, options: Options) -> None:
    """Check what needs no trace of the method."""
    for name in "num_steps", "every", "measure":
        _check.count(getattr(options, name), name, "steps")
    if options.seeds is not None:
        _check.count(options.seeds, "seeds", "runs")
    advice = "For batches of the host, write `dbo.from_host(batch_at)`."
    _check.that(not isinstance(batches, Iterator), advice)
    traced = _trees.is_traced((key, state, batches))
    _check.that(not traced, "`run` cannot be traced. Scan `method.step` in `jax.jit`.")
    _check.key(key)
    if options.earlier is not None:
        lost = "`state` is None, since the interrupt lost it."
        _check.that(state is not None, f"{lost} Start again without `resume`.")
        saved = "A run with `checkpoint` continues from that directory."
        _check.that(options.checkpoint is None, f"{saved} Omit `resume`.")


def step_of(method: Any, batches: Any) -> tuple[Any, Any]:
    """Return the step function, and the batches; a sweep gets a batch for each run."""
    step = getattr(method, "step", method)
    advice = "Methods are in `dbo.algorithms`, e.g. `soba(problem, ...)`."
    _check.function(step, "method", "key", "state", "batch", advice=advice)
    is_drawn_for_each = isinstance(step, SweepStep) and callable(batches)
    return step.drawing(batches) if is_drawn_for_each else (step, batches)


def own_state(step: Any, state: State, replicated: Any, options: Options) -> State:
    """Return the state in the form of the step, in memory that it may overwrite."""
    join = functools.partial(_joined.joined_state, step)
    if options.seeds is not None and options.earlier is not None:
        _check.stacked(state, "state` with `resume` and `seeds", options.seeds)
        join = jax.vmap(join)
    own = batching.adopted if options.donate else batching.copied
    return own(join(state), replicated)


def seeded(key: jax.Array, state: State, options: Options) -> tuple[jax.Array, State]:
    """Return a key and a state for each seed, or the given ones without seeds."""
    if options.seeds is None:
        return key, state
    seeds = jnp.arange(options.seeds)
    if options.earlier is None:
        state = jax.vmap(functools.partial(_trees.reseed, state))(seeds)
    return jax.vmap(jax.random.fold_in, (None, 0))(_trees.threefry(key), seeds), state


def splitter(placed: State | None) -> Callable[[State], State]:
    """Return a function that splits a joined state, and places it like ``placed``."""
    shardings = [leaf.sharding for leaf in jax.tree.leaves(placed)]

    def put(leaf: jax.Array, sharding: Any) -> jax.Array:
        moves = isinstance(sharding, jax.NamedSharding) and sharding != leaf.sharding
        return jax.device_put(leaf, sharding) if moves else leaf

    def as_tree(state: State) -> State:
        if (tree := _joined.split(state)) is state or not shardings:
            return tree
        leaves, structure = jax.tree.flatten(tree)
        return structure.unflatten(map(put, leaves, shardings, strict=True))

    return as_tree
