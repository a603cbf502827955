"""A run continues from a history and its state, or from a checkpoint."""

from collections.abc import Callable

import jax
import numpy as np

from dbojax import _joined
from dbojax._checkpoint import trajectories
from dbojax._checkpoint.run_identity import Identity, Subject, version, written
from dbojax._helpers import _check
from dbojax._runner._chunks import Steps
from dbojax._runner.batches import Source, copied
from dbojax._runner.history import History
from dbojax._tracing import callbacks as host_calls
from dbojax._tracing import fingerprint
from dbojax.base import State
from dbojax.nodes import _departures, _sites

_MARKED = 2**18  # entries of a state that `mark` reads, at most


class UntilPickled:
    """A true value that copies keep, and that a pickle turns into False."""

    def __reduce__(self) -> tuple:
        return bool, (False,)

    def __deepcopy__(self, memo: dict) -> UntilPickled:
        return self


def mark(key: jax.Array, state: State) -> tuple[str, ...]:
    """Return digests of a run's key and of its state's smallest arrays; our version."""
    leaves = [
        a for a in jax.tree.leaves(state) if getattr(a, "is_fully_addressable", 1)
    ]
    leaves.sort(key=lambda leaf: leaf.size)
    count = np.searchsorted(np.cumsum([a.size for a in leaves]), _MARKED, "right")
    return fingerprint.digest(key), fingerprint.digest(leaves[:count]), version()


def check_history(earlier: History, own: History, key: jax.Array, state: State) -> None:
    """Check that a run with the settings of ``own`` continues an earlier history."""
    done, now = len(earlier), mark(key, state)
    is_whole = not done or earlier.get("step", [0])[-1] == done
    _check.that(is_whole, "`resume` must be a history with a row for each step.")
    message = f"`num_steps` must include the {done} of `resume`."
    _check.that(done <= own.num_steps, message)
    _check.that(
        (earlier.measure, earlier.runs) == (own.measure, own.runs),
        f"`resume` is of a run with measure={earlier.measure} and {earlier.runs} "
        f"seeds or runs, got {own.measure} and {own.runs}.",
    )
    ends = earlier._mark or now
    _check.that(
        ends[0] == now[0], "`resume` is the history of a run with another `key`."
    )
    _check.that(
        ends[1] == now[1] or ends[2:] != now[2:],  # an upgrade may migrate the state
        f"`state` is not the state after the {done} steps of `resume`. Pass the state "
        "that came with that history, e.g. `stop.state`.",
    )


def subject(
    steps: Steps, source: Source, key: jax.Array, state: State, as_tree: Callable
) -> Subject:
    """Describe a run for its checkpoints; ``as_tree`` gives the state of users."""
    steps.trace(key, state, steps.source.fetch(0, 1))
    program, arrays, muted = steps.program, steps.arrays, steps.muted()
    shardings = jax.tree.map(lambda leaf: leaf.sharding, state)

    def advance(tree: State, first: int, end: int) -> State:
        joined = jax.device_put(_joined.like(state, tree), shardings)
        with _departures.exchange(_sites.spans_all(steps.replicated)):
            return as_tree(muted.advance(joined, key, first, end))

    replay = trajectories.Replay(
        lambda: as_tree(copied(state, steps.replicated)), advance
    )
    return Subject(
        key,
        as_tree(state),
        source.fetch(0, 1) if source.on_host else source.data,
        program,
        arrays,
        replay if host_calls.can_repeat(program.jaxpr) else None,
        lambda: fingerprint.of_program(program.content, arrays),
        is_sampled=source.sampler is not None,
    )


class Recorder:
    """Notes for a run's checkpoints what its first steps do, and how a step changes."""

    def __init__(self, notes: Identity, steps: Steps, is_new: bool):
        self.notes, self.steps, self.is_recording = notes, steps, is_new
        self.program, self.arrays = steps.program, steps.arrays
        self.start: list[np.ndarray] = []

    def stops(self, first: int, end: int) -> list[int]:
        """Return the steps between two others at which `record` needs the state."""
        return [t for t in trajectories.STEPS if self.is_recording and first < t < end]

    def record(self, step: int, as_tree: Callable, state: State) -> None:
        """Add the state after so many steps to the trajectory, if it belongs there."""
        is_last = step == self.steps.history.num_steps < trajectories.STEPS[-1]
        if self.is_recording and (step in (0, *trajectories.STEPS) or is_last):
            tree = as_tree(state)
            self.start = self.start or trajectories.position(tree)
            self.notes["trajectory"][str(step)] = trajectories.point(tree, self.start)

    def note_method(self) -> None:
        """Note the step as it was last traced. A replay could not repeat a change."""
        program, arrays = self.steps.program, self.steps.arrays
        is_same = list(map(id, arrays)) == list(map(id, self.arrays))
        if all(_sites.gather(is_same and program is self.program)):
            return
        self.program, self.arrays = program, arrays
        before, self.notes["last_method"] = (
            self.notes["last_method"],
            written(program, arrays),
        )
        self.is_recording &= all(_sites.gather(self.notes["last_method"] == before))
