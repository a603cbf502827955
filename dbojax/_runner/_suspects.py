"""The nodes whose data may have spoiled a run. Most are examined after its steps."""

import functools
import itertools
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np

from dbojax import _joined
from dbojax._helpers import _check, _trees, _warnings
from dbojax._helpers._lower_level import LowerLevel, lower_level
from dbojax._runner.batches import Source, batch_types
from dbojax._runner.history import History
from dbojax._tracing import cache as programs
from dbojax._tracing import rules
from dbojax.base import Equilibrium, InnerBatches, State, Tree
from dbojax.data.padding import counted_padding
from dbojax.hypergradients import _broken
from dbojax.nodes._padded import Shard

_LAG = 2  # steps that a NaN may take from a batch to the metrics
_FIRST = 8  # batches whose gradients are compared; a single minibatch is too noisy
_LAST = 20  # batches before a failure, in which a NaN is sought
_DETACHED = (
    "A `stop_gradient` in the field of this `equilibrium` hides part of its Jacobian, "
    "so x would not reach the solution. Remove it. For a TD target, "
    "write the field as `jax.grad(loss, 1)(x, y, y, batch)`, with a "
    "`loss(x, y, target, batch)`."
)


def start_of(method: Any, state: State) -> tuple:
    """Return the `LowerLevel` of a method, and the stacked x and y; () if unknown."""
    level = lower_level(method)
    is_known = level.problem and hasattr(state, "x") and hasattr(state, "y")
    return (level, state.x, state.y) if is_known else ()


class Suspects:
    """The batches of a run, which are drawn again and evaluated at `start_of`."""

    def __init__(self, start: tuple, source: Source, key: jax.Array, history: History):
        self.start, self.source, self.key, self.history = start, source, key, history
        self.draw = source.sampler and programs.jit(source.sampler)

    def check_objectives(self) -> None:
        """Raise if an objective counts padding, or a field hides its Jacobian."""
        for find in (self._counted_padding, self._detached) if self.start else ():
            fault = ""
            with _warnings.optional_check():
                fault = find()
            _check.that(not fault, fault)

    def _detached(self) -> str:
        is_field = isinstance(self.start[0].problem.lower, Equilibrium)
        batches = self._batches(range(1), 1) if is_field else ()
        return _DETACHED * any(self._examiner.is_detached(batch) for batch in batches)

    def _counted_padding(self) -> str:
        level, source = self.start[0], self.source

        def fault(batch: Tree) -> str:
            if not any(map(_is_shard, jax.tree.leaves(batch, _is_shard))):
                return ""
            return counted_padding(level.problem, *self._examiner.point, batch)

        # A draw takes seconds to compile, so it only confirms a finding.
        key = self.key.ravel()[0]
        if source.sampler and not fault(_half_padded(batch_types(source, key))):
            return ""
        batches = self._batches(range(1), 1)
        if level.sample:
            draw = programs.jit(jax.vmap(level.sample, (None, 0)))
            of_shards = (batch for batch in batches if fault(batch))
            batches = (draw(key, _broken.own_rows(batch)[0]) for batch in of_shards)
        return "".join(map(fault, batches))

    def advice(self, step: int, usual: str) -> str:
        """Return the advice after a divergence in this step."""
        if found := self.not_finite(step):
            return found if self.start else f"{found} If they are sound: {usual}"
        if not (found := self.too_large()) and jax.process_count() > 1:
            found = "Another process may name a node with broken data."
        return f"{usual} {found}".strip()

    def not_finite(self, step: int) -> str:
        """Name the nodes with a NaN that the metrics of a step may have noticed."""
        first = max(0, step - self.history.measure - _LAG)
        with _warnings.optional_check():
            for batch in self._batches(range(first, step)[::-1], _LAST):
                if found := self._examiner.not_finite(batch, second=not first):
                    return found
        return ""

    def too_large(self) -> str:
        """Name the nodes whose first gradients are far above the others'."""
        with _warnings.optional_check():
            if self.start:
                batches = self._batches(range(len(self.history)), _FIRST)
                return self._examiner.too_large(batches)
        return ""

    def after(self, state: State) -> tuple[str, ...]:
        """Name the nodes that a finished run has skipped or distrusted."""
        found, ok = [], np.nan_to_num(self.history.get("ok", 1), nan=1)
        with _warnings.optional_check():
            found += _skipped(state)
        if self.start and (found or ok.min() < 1):
            worst = np.atleast_1d(ok).argmin(0).max()
            found.insert(0, self.not_finite(int(worst) + 1))
        return tuple(filter(None, found))

    def outliers(self) -> str:
        """Return `too_large` if the data stand out; others compile no objective."""
        if not self.start:
            return ""
        source = self.source
        with _warnings.optional_check():
            data = next(source.reloaded(0)) if source.on_host else source.data
            is_large = _broken.has_large_entries(data)
            if is_large and source.sampler:  # its arrays include the masks
                is_large = _broken.has_large_entries(self._sampled())
            return self.too_large() if is_large else ""
        return ""

    @functools.cached_property
    def _examiner(self) -> _broken.Examiner:
        level, *point = self.start or (LowerLevel(), (), ())
        first = jax.tree.map(lambda a: np.array(_broken.own_rows(a)[0][0]), point)
        return _broken.Examiner(level.problem, *_joined.split(first))

    def _sampled(self) -> list:
        """Return the arrays from which the sampler draws, without the masks."""
        sampler: Any = self.source.sampler
        key, step = self.key.ravel()[0], np.int32(0)
        draw, arrays = programs.trace(sampler, key, step)
        used = rules.read_leaves(
            lambda read: _broken.without_masks(draw(read, key, step)), arrays
        )
        return list(itertools.compress(arrays, used))

    def _batches(self, steps: range, most: int) -> Iterator[Tree]:
        """Yield stacked batches of some steps, at most so many of each run."""
        source, draw = self.source, self.draw
        drawn = [source.data]
        if source.on_host:
            drawn = (batch for t in steps for batch in source.reloaded(t))
        # A draw from the data of several processes might send them.
        elif draw and all(getattr(a, "is_fully_addressable", 1) for a in source.data):
            keys = [jax.random.split(key)[1] for key in self.key.ravel()]
            drawn = (draw(key, np.int32(t)) for t in steps for key in keys)
            most *= len(keys)
        elif draw:
            drawn = ([a] for a in source.data if _broken.of_this_process(a)[1])
        each = itertools.islice((b for batch in drawn for b in _rounds(batch)), most)
        # A step of the user's may take a batch without a node axis, such as a number.
        return (batch for batch in each if all(map(np.ndim, jax.tree.leaves(batch))))


def _is_shard(part: Tree) -> bool:
    return isinstance(part, Shard)


def _half_padded(types: Tree) -> Tree:
    """Return a batch of one node, whose shards have ones and then as many zeros."""

    def rows(leaf: Any) -> np.ndarray:
        made = np.ones((1, *leaf.shape[1:]), leaf.dtype)
        made[:, (made.shape[1] + 1) // 2 :] = 0
        return made

    def of_part(part: Tree) -> Tree:
        return jax.tree.map(rows, part) if _is_shard(part) else part

    outer = types.outer if isinstance(types, InnerBatches) else types
    return jax.tree.map(of_part, outer, is_leaf=_is_shard)


def _rounds(batch: Tree) -> Iterator[Tree]:
    """Yield the batches of a step's inner rounds, and then its own."""
    if isinstance(batch, InnerBatches):
        leaves, structure = jax.tree.flatten(batch.inner)
        yield from map(structure.unflatten, zip(*leaves, strict=True))
    yield batch.outer if isinstance(batch, InnerBatches) else batch


def _skipped(state: State) -> list[str]:
    """Name the nodes whose gradients an optimizer of ours has left out."""
    for sender in _trees.senders(state):
        counts = getattr(sender, "skipped", np.zeros(1))
        if counts.ndim > 1:  # of several runs
            counts = np.asarray(counts).max(0)
        counts, numbers = _broken.own_rows(counts)
        if (counts := np.asarray(counts)).max(initial=0) > 0:
            return [
                f"The optimizer skipped {_broken.listed(numbers[counts > 0])} in at "
                f"least {counts.max()} of its steps, since the gradient there was not "
                "finite."
            ]
    return []
