"""Functions that are called between the chunks of a run."""

import dataclasses
import os
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np

from dbojax._helpers import _check, _columns, _progress, _warnings
from dbojax._helpers._text import for_terminal
from dbojax._runner.history import History, Stop, mean_and_std, name_of
from dbojax.base import State


@dataclasses.dataclass(frozen=True, eq=False)
class Watcher:
    """A callback that changes nothing that a step reads."""

    look: Callable[[State, History], Any]
    last: bool = False  # called after all others, so that it sees their scores
    compiling: Callable[[History], Any] = lambda history: None  # before a compilation
    ended: Callable[[History], Any] = lambda history: None  # after the run, or an error

    def __call__(self, state: State, history: History) -> Any:
        """Look at the state and the history."""
        return self.look(state, history)


def progress(plot: bool | str = False) -> Callable:
    """Return a callback that shows a progress bar with the latest metric.

    While the steps are being compiled, the bar says so.

    Args:
        plot: in a notebook, also draw a curve that grows with the run. A string names
            its column; True draws the loss, as :meth:`History.plot` does. It is redrawn
            between chunks, with pauses of up to 5 s. It needs matplotlib.

    Examples:
        >>> step = lambda key, state, batch: (state / 2, {"loss": state})
        >>> bar = [dbo.progress()]
        >>> _ = dbo.run(step, jax.random.key(0), 1.0, None, 100, callbacks=bar)
    """
    message = f"`plot` must be a bool or the name of a column, got {plot!r}."
    _check.that(isinstance(plot, bool | str), message)
    is_drawn = plot and _progress.in_notebook()
    if is_drawn:
        _check.require("matplotlib", "`plot`", "plots")
    bar: Any = None
    figure: Any = None
    shown = None

    def begin(history: History) -> None:
        nonlocal bar, figure, shown
        if shown is not history:
            shown = history
            bar = _progress.bar(history.num_steps, initial=len(history))
            figure = _progress.LiveFigure() if is_drawn else None

    def compiling(history: History) -> None:
        begin(history)
        _progress.compiling(bar)

    def draw(history: History, is_last: bool) -> None:
        name = plot if isinstance(plot, str) else _columns.main_column(history)
        # The first chunks may end before the first measured step.
        if figure and (
            figure.is_shown or np.isfinite(_columns.column(history, name)).any()
        ):
            figure.show(lambda ax: history.plot(y=name, ax=ax), is_last)

    def show(_, history):
        begin(history)
        name = list(history)[1]  # the first metric, if there is any
        latest = {for_terminal(name): f"{np.mean(history.latest(name)[1]):.4g}"}
        if "total_bytes" in history:
            latest["MB"] = f"{np.mean(history['total_bytes'][-1]) / 1e6:.4g}"
        bar.set_postfix(latest, refresh=False)
        bar.update(len(history) - bar.n)
        draw(history, is_last=len(history) == history.num_steps)
        if len(history) == history.num_steps:
            bar.close()

    def end(history: History) -> None:
        if shown is history and bar.n < history.num_steps:
            bar.close()
            if figure and figure.is_shown:
                draw(history, is_last=True)

    return Watcher(show, last=True, compiling=compiling, ended=end)


def log_csv(path: str | os.PathLike) -> Callable:
    """Return a callback that writes the history to a CSV file.

    Args:
        path: the file; it is overwritten when a run starts or resumes.
    """
    written, names, rows = None, [], 0

    def write(_, history):
        nonlocal written, names, rows
        if jax.process_index() == 0:
            same = written is history and names == list(history)
            history.to_csv(path, first=rows if same else 0)
            written, names, rows = history, list(history), len(history)

    return Watcher(write, last=True)


def log_tensorboard(folder: str | os.PathLike) -> Callable:
    """Return a callback that writes the latest values after each chunk for TensorBoard.

    With several seeds, ``loss_0_`` is the value of seed 0, and ``loss/mean`` and
    ``loss/std`` summarize them. Needs tensorboardX: ``pip install tensorboardX``.

    Args:
        folder: the log directory, as in ``tensorboard --logdir folder``.
    """
    # `SummaryWriter` writes from a thread, and its `flush` does not wait for it.
    from tensorboardX.event_file_writer import EventsWriter
    from tensorboardX.proto import event_pb2
    from tensorboardX.summary import scalar

    protocol: Any = event_pb2  # its classes are made at run time
    writer: Any = None
    written = None

    def add(step: int, **content: Any) -> None:
        writer.write_event(protocol.Event(wall_time=time.time(), step=step, **content))

    def write(_, history):
        nonlocal writer, written
        if jax.process_index():
            return
        if writer is None:
            if "://" not in str(folder):
                os.makedirs(folder, exist_ok=True)
            # Without a suffix, a second run in the same second would replace the file.
            writer = EventsWriter(os.path.join(folder, "events"), f".{time.time_ns()}")
            weakref.finalize(write, writer.close)
        if written is not history:
            # Hide what an earlier run wrote from this step on, e.g. before a kill.
            start = protocol.SessionLog(status=protocol.SessionLog.START)
            add(int(history["step"][-1]), session_log=start)
            written = history
        for step, tag, value in _latest_scalars(history):
            if np.isfinite(value):
                add(step, summary=scalar(tag, value))
        writer.flush()

    return Watcher(write, last=True)


def _latest_scalars(history: History) -> Iterator[tuple[int, str, float]]:
    """Yield the step, the name and the latest value of each entry of each column."""
    for name in history:
        step, values = history.latest(name)
        arrays = {name: values}
        if history.has_seeds(name):
            arrays[f"{name}/mean"], arrays[f"{name}/std"] = mean_and_std(values)
        for tag, array in arrays.items():
            for index in np.ndindex(array.shape):
                yield step, tag + "".join(f"[{i}]" for i in index), float(array[index])


def early_stopping(name: str, patience: int) -> Callable:
    """Return a callback that stops a run when a column no longer decreases.

    Args:
        name: a column of the history; if it holds arrays, their mean counts.
        patience: stop after this many steps without a new minimum.

    Examples:
        >>> step = lambda key, state, batch: (state + 1, {"loss": abs(state - 120.0)})
        >>> patient, key = dbo.early_stopping("loss", patience=60), jax.random.key(0)
        >>> state, _ = dbo.run(step, key, 0.0, None, 1000, callbacks=[patient])
        >>> int(state)
        200
    """
    _check.count(patience, "patience", "steps")

    def stop(_, history):
        values = history[name].reshape(len(history), -1).mean(axis=1)
        known = np.flatnonzero(~np.isnan(values))
        best = known[values[known].argmin()] if len(known) else len(history)
        if len(history) - 1 - best < patience:
            return
        if values[known[-1]] >= values[known[0]]:
            advice = "If larger values are better, return the negative."
            _warnings.warn(f"`{name}` has not decreased. {advice}")
        raise Stop

    return Watcher(stop)


def scoring(evaluate: Callable, runs: int | None, seeds: int | None) -> Watcher:
    """Return a callback that calls ``evaluate`` and returns a score per run and seed.

    Args:
        evaluate: ``state -> scores``.
        runs: number of runs of a sweep, whose states ``evaluate`` gets at once.
        seeds: number of seeds; ``evaluate`` gets the state of each.
    """
    _check.function(evaluate, "evaluate", "state")

    def one(state):
        scores = evaluate(state)
        shapes = {np.shape(leaf) for leaf in jax.tree.leaves(scores)}
        each = runs is None or all(shape[:1] == (runs,) for shape in shapes)
        advice = "Write `evaluate=jax.vmap(evaluate)`."
        message = f"`evaluate` needs a score for each run, got {shapes}. {advice}"
        _check.that(each, message)
        return scores

    def all_seeds(state, history):
        del history
        if seeds is None:
            return one(state)
        rows = (jax.tree.map(lambda leaf, i=i: leaf[i], state) for i in range(seeds))
        return jax.tree.map(lambda *leaves: np.stack(leaves), *map(one, rows))

    return Watcher(all_seeds)


def ordered(callbacks, evaluate=None, runs=None, seeds=None) -> list[Callable]:
    """Return the callbacks in the order in which they are called."""
    callbacks = [callbacks] if callable(callbacks) else list(callbacks)
    for callback in callbacks:
        _check.function(callback, "callbacks", "state", "history")
    if evaluate is not None:
        callbacks.insert(0, scoring(evaluate, runs, seeds))
    return sorted(callbacks, key=lambda each: isinstance(each, Watcher) and each.last)


def announce(callbacks: list[Callable], history: History) -> None:
    """Tell the callbacks that show progress that a compilation begins."""
    for callback in callbacks:
        if isinstance(callback, Watcher):
            callback.compiling(history)


def finish(callbacks: list[Callable], history: History) -> None:
    """Tell them that the run has ended, for whatever reason."""
    for callback in callbacks:
        if isinstance(callback, Watcher):
            callback.ended(history)


def call(callbacks: list[Callable], state: State, history: History, names: set) -> bool:
    """Call the callbacks, and record their scores in the history.

    Args:
        callbacks: functions ``(state, history)``.
        state: the state after the latest chunk.
        history: the history up to there.
        names: columns that scores must not have.

    Returns:
        Whether one of the callbacks stops the run.
    """
    stopped = False
    for callback in callbacks:
        try:
            leaves = jax.tree_util.tree_flatten_with_path(callback(state, history))[0]
        except Stop:
            stopped = True
            continue
        scores = {name_of(path) or "score": leaf for path, leaf in leaves}
        twice = sorted(names & set(scores))
        _check.that(not twice, f"Scores need new names; there are columns {twice}.")
        names = names | set(scores)
        history.score(scores)
    return stopped
