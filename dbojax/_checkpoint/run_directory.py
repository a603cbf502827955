"""The directory of ``dbo.run``: checkpoints of the state, and ``history.csv``."""

import contextlib
import os
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
from etils import epath

from dbojax._checkpoint import (
    hosts,
    listing,
    loading,
    lock,
    paths,
    plan,
    run_identity,
    sketches,
    trees,
)
from dbojax._checkpoint._earlier import identities
from dbojax._checkpoint.history_file import HistoryFile, parse
from dbojax._checkpoint.manifest import Entry
from dbojax._checkpoint.run_identity import FROM_SCRATCH, Identity, Subject
from dbojax._helpers import _check
from dbojax.base import State, Tree
from dbojax.nodes._sites import gather


@contextlib.contextmanager
def opened(
    directory: str | os.PathLike | None, resume: bool
) -> Iterator[RunDirectory | None]:
    """Open a directory for this run only; None gives None."""
    if directory is None:
        yield None
        return
    path = paths.resolve(directory)
    path.mkdir(parents=True, exist_ok=True)
    ours = (path / lock.NAME).exists() or _entries(path)
    _check.that(
        ours or not paths.exists(path / "history.csv"),
        f"{path / 'history.csv'} was not written by a run with checkpoints, and would "
        "be overwritten. Move it, or use another directory.",
    )
    with lock.claimed(path) as writes:
        if writes and not resume:
            listing.remove(_entries(path))
        gather(None)  # no process lists what another one still deletes
        yield RunDirectory(path, writes, resume)


def _entries(path: epath.Path) -> list[Entry]:
    return [entry for entry in listing.entries(path) if entry.kind == "run"]


class RunDirectory:
    """Checkpoints and history of one run."""

    def __init__(self, path: epath.Path, writes: bool, resume: bool):
        self.path, self.resume = path, resume
        self.writes = writes  # whether this process writes the history
        self.file = HistoryFile(path / "history.csv")
        self.notes: Identity = {}
        self.fetch: Callable[[int, int], Tree] | None = None

    def restore(
        self,
        run: Subject,
        fetch: Callable[[int, int], Tree] | None,
        like: State,
        history: Any,
    ) -> State:
        """Return the last state, or ``like`` without one; append the stored rows.

        Args:
            run: the run that asks for it.
            fetch: ``(first, length) -> batches``, if the host loads them.
            like: the template, whose placement the result gets.
            history: an empty ``History``.
        """
        ours = self.notes = run_identity.identity(run)
        self.fetch = fetch
        again = fetch is None or sketches.of(fetch(0, 1)) == ours["data"]
        advice = "Resumed runs repeat steps: seed random numbers by the step."
        _check.that(again, f"`batch_at(0)` gave another batch when repeated. {advice}")
        saved: Identity = {}
        content = None

        def damage(save: plan.Save) -> str | None:
            nonlocal saved, content
            saved = min(save.copies, key=lambda c: c.manifest.process).manifest.notes
            steps = save.step, history.num_steps
            run_identity.check_fits(self.path, saved, ours, run.state, *steps)
            content = self._history(save)
            return None if content or "history" in saved else "history.csv has changed."

        entries = _entries(self.path) if self.resume else []
        loaded = loading.load(
            self.path, entries, like, damage=damage, advice=FROM_SCRATCH
        )
        if loaded is None:
            return like
        step, state = loaded
        ours["last_batch"] = self._batch(step - 1)
        if "starts" not in saved:
            saved = identities.upgraded(saved, ours, run, fetch and fetch(step - 1, 1))
        # Newton's method saves each iteration as a stopped run, and continues from it.
        is_over = step == history.num_steps or saved["stopped"]
        end = state if like is run.state else run.state  # Newton's is no start
        self.notes = run_identity.continued(self.path, saved, ours, run, end, is_over)
        self._continue(saved, content, step, history)
        return state

    def _history(self, save: plan.Save) -> bytes | None:
        """Return the history up to a save: from this disk, or else from another."""
        notes = {c.manifest.process: c.manifest.notes for c in save.copies}.values()
        own = next(filter(None, map(self.file.content, notes)), None)
        if all(gather(own is not None)):
            return own
        received = hosts.broadcast(own)
        return own or received

    def _continue(
        self, saved: Identity, content: bytes | None, step: int, history: Any
    ) -> None:
        """Take over the history of a checkpoint."""
        columns = self.notes["columns"] = saved["columns"]
        if content is None:  # format 2 on several disks kept the rows in its notes
            history.append(
                {
                    name: np.array(saved["history"][name], kind).reshape(-1, *shape)
                    for name, (kind, shape) in columns.items()
                }
            )
            if self.writes:
                self.file.append(history, 0)
            return
        history.append(parse(content, step, columns))
        if self.writes:
            self.file.reset(content)

    def _batch(self, step: int) -> list[sketches.Sketch]:
        """Return the sketches of a step's batch, if the host loads it."""
        return sketches.of(self.fetch(step, 1)[1]) if self.fetch else []

    def save(self, state: State, history: Any, first: int, stopped: bool) -> None:
        """Append the rows from ``first`` on, then save the state."""
        if self.notes.get("upgraded"):
            history = type(history)({n: history[n] for n in self.notes["columns"]})
        self._check_columns(history)
        step = len(history)
        notes = self.notes | {"stopped": stopped, "last_batch": self._batch(step - 1)}
        if self.writes:
            self.file.append(history, first)
            notes |= self.file.notes()
        manifest, arrays = trees.snapshot(state, step)
        listing.add(self.path, "run", manifest._replace(notes=notes), arrays)

    def _check_columns(self, history: Any) -> None:
        """Note the columns of the history, which must stay the same."""
        columns = {
            name: [column.dtype.name, list(column.shape[1:])]
            for name, column in history.items()
        }
        _check.that(
            self.notes.setdefault("columns", columns) == columns,
            "With `checkpoint`, return the same scores after each chunk, or NaN. "
            f"Got columns {list(columns)} after {list(self.notes['columns'])}.",
        )
