"""Long runs: slices of steps that show progress, and checkpoints between them."""

import json
import shutil
import time
from pathlib import Path
from typing import Any

from dbojax import _checkpoint as checkpoint
from dbojax.base import State

SLICE = 2.0  # seconds between two reports of progress
INTERVAL = 120.0  # seconds between two checkpoints
FIRST_SLICE = 8  # steps


def next_slice(steps: int, seconds: float) -> int:
    """Return the steps of a slice, after one of this length."""
    return max(1, int(steps * SLICE / max(seconds, 1e-6)))


class Checkpoints:
    """The state and the JSON notes of unfinished runs; none without a directory."""

    def __init__(self, directory: Path | None):
        self.directory, self._last = directory, time.monotonic()

    def restore(self, state: State, notes: Any) -> tuple[int, State, Any]:
        """Return the saved step, state and notes; else 0 and the arguments."""
        if self.directory and self.directory.exists():
            try:
                step, (state, text) = checkpoint.restore(self.directory, (state, ""))
            except ValueError:  # damaged; the steps can be computed again
                self.remove()
            else:
                return step, state, json.loads(text) if step else notes
        return 0, state, notes

    def save_if_due(self, step: int, state: State, notes: Any) -> None:
        """Save, unless the last save or the start is recent."""
        if self.directory and time.monotonic() - self._last >= INTERVAL:
            text = json.dumps(notes, default=lambda array: array.tolist())
            checkpoint.save(self.directory, step, (state, text), keep=1)
            self._last = time.monotonic()

    def remove(self) -> None:
        """Delete the checkpoints."""
        if self.directory:
            shutil.rmtree(self.directory, ignore_errors=True)
