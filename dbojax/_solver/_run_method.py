"""Run a method of `dbo.algorithms` from one x and y, and return one x and y."""

import functools
import math
import os
from collections.abc import Callable

import jax
import numpy as np

from dbojax import _joined
from dbojax import _runner as runner
from dbojax._helpers import _check
from dbojax._helpers._traits import declare, facts
from dbojax._runner import History, batches
from dbojax._runner._chunks import take_step
from dbojax._runner.callbacks import Watcher, call
from dbojax._solver._method import Method
from dbojax._solver._solution import End, Run
from dbojax.base import Algorithm, State, Traffic, Variables


def run_method(
    prepared: Method,
    steps: int,
    key: jax.Array,
    every: int,
    *,
    callbacks: list[Callable],
    progress: bool,
    checkpoint: str | os.PathLike | None,
    resume: bool,
    earlier: Run | None,
) -> Run:
    """Take the steps that `dbo.run` would take with this key."""
    method, state, sampler = prepared.algorithm, prepared.state, prepared.sampler
    if earlier:
        _check_resumes(earlier, state, steps)
        state = earlier.state
    record = _Record(prepared, state, History(earlier and earlier.history), callbacks)
    done = len(record.history)

    # The batch of `run` is the number of the step, so that a run can begin at any one.
    def step(_, state, t):
        return take_step(method.step, sampler, t, key, state, prepared.data)

    declare(step, joined_state=functools.partial(_joined.joined_state, method.step))
    declare(step, replicas=facts(method).replicas)
    end, advice = End.BUDGET, ""
    try:
        if done < steps:
            watchers = [Watcher(record.keep)] + [runner.progress()] * progress
            whole = Algorithm(lambda x, y: state, step)  # it draws its own minibatches
            runner.run(
                whole,
                key,
                state,
                batches=lambda key, t: done + t,
                num_steps=steps - done,
                every=every,
                callbacks=watchers,
                checkpoint=checkpoint,
                resume=resume,
            )
    except runner.DivergedError as error:
        record.extend(error.history)
        end, advice = End.DIVERGED, str(error)
    except KeyboardInterrupt:
        end = End.INTERRUPTED
    return record.run(End.STOPPED if record.stopped else end, advice)


class _Record:
    """The state after the latest chunk of steps, and the history of all calls."""

    def __init__(self, method: Method, state: State, history: History, callbacks: list):
        self.method, self.callbacks, self.stopped = method, callbacks, False
        self.state, self.history, self.done = state, history, len(history)
        self.before = len(history)  # steps of earlier calls

    def keep(self, state: State, history: History) -> None:
        """Copy the state, whose memory the next chunk reuses; call the callbacks."""
        self.extend(history)
        copy = batches.copied(state, batches.replicated_like(state))
        self.state, self.done = copy, len(self.history)
        if self.callbacks and call(self.callbacks, self.point(), self.history, set()):
            self.stopped = True
            raise runner.Stop

    def extend(self, history: History) -> None:
        """Take over the new rows of this call; running totals continue."""
        if not self.before:
            self.history = history  # so that a checkpoint has the callbacks' scores
            return
        rows = {}
        for name, column in history.items():
            is_total = column.dtype.kind == "i" or name == "seconds"
            offset = self.history[name][self.before - 1] if is_total else 0
            rows[name] = offset + column[len(self.history) - self.before :]
        self.history.append(rows)

    def point(self) -> Variables:
        """Return x and y of the kept state."""
        return self.method.point(self.state)

    def run(self, end: End, advice: str) -> Run:
        """Return the run up to the kept state; the traffic counts later steps, too."""
        names = "message_bytes", "total_bytes", "rounds", "down_bytes"
        traffic = Traffic(*(int(np.max(self.history.get(name, 0))) for name in names))
        history = History({name: a[: self.done] for name, a in self.history.items()})
        losses = history.get("hyperobjective", history.get("upper"))
        loss = math.nan if losses is None or not self.done else float(losses[-1])
        if end == End.BUDGET:
            advice = _advice(losses, self.method.planned)
        x, y, _ = self.point()
        return Run(x, y, loss, history, traffic, end, self.state, advice)


def _advice(losses: np.ndarray | None, planned: bool) -> str:
    """Advise more steps if they change the schedule, or if the loss still falls."""
    if losses is not None and len(losses) >= 20 and not planned:
        *_, before, last = np.array_split(losses.astype(float), 4)
        noise = np.diff(last).std() / len(last) ** 0.5
        if before.mean() - last.mean() <= 2 * noise + 1e-3 * np.ptp(losses):
            return (
                "The method's own loss did not fall in the last quarter of its steps."
            )
    return "To lower F further, run it with more `steps`."


def _check_resumes(earlier: Run, state: State, steps: int) -> None:
    same = jax.tree.structure(earlier.state) == jax.tree.structure(state)
    _check.that(same, "`resume` must be a result of the same `method`.")
    done = len(earlier.history)
    _check.that(done <= steps, f"`steps` must include the {done} steps of `resume`.")
