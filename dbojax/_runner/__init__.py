"""Run a method for many steps: compiled chunks, with callbacks in between."""

from dbojax._runner.batches import from_host
from dbojax._runner.callbacks import early_stopping, log_csv, log_tensorboard, progress
from dbojax._runner.divergence import DivergedError
from dbojax._runner.history import History, Stop
from dbojax._runner.loop import run

__all__ = [
    "DivergedError",
    "History",
    "Stop",
    "early_stopping",
    "from_host",
    "log_csv",
    "log_tensorboard",
    "progress",
    "run",
]
