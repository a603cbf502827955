"""A run continues from a history and its state, or from a checkpoint."""

from __future__ import annotations

from collections import Counter

import jax
import numpy as np

from dbojax._checkpoint.run_identity import identity, local_sums, version
from dbojax._helpers import _check
from dbojax._runner._chunks import Steps
from dbojax._runner.batches import Source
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


def identity_of(
    steps: Steps, source: Source, key: jax.Array, state: State, tree: State
) -> dict:
    """Describe a run for its checkpoints; ``tree`` is the state as users see it."""
    steps.trace(key, state, steps.source.fetch(0, 1))
    method = fingerprint.of_program(steps.program.content, steps.arrays)
    data = source.fetch(0, 1) if source.on_host else source.data
    ours = identity(method, key, tree, data, source.sampler is not None)
    if jax.process_count() == 1:
        numbers, content = Counter[float](), steps.program.content
        ours["operations"] = fingerprint.of_program(content, steps.arrays, numbers)
        ours["numbers"] = list(numbers)
    if host_calls.hide_results(steps.program.jaxpr):
        with _departures.exchange(_sites.spans_all(steps.replicated)):
            ours["first_step"] = local_sums(steps.trial(state, key))
    return ours
