"""The terminal shows every phase of a benchmark, also while that phase blocks."""

import io
import sys
import threading

from dbojax import bench
from dbojax._helpers import _progress
from dbojax.bench import comparing, report, running
from dbojax.bench.engine.execution import Engine
from dbojax.bench.engine.training import Trainer
from tests.bench import toys

PHASES = {
    (running, "jobs_of"): "Preparing experiment 1 of 1 [00:",
    (Engine, "check"): "Checking the methods [00:",
    (Trainer, "train"): "compiling soba",
    (comparing.Job, "comparison"): "Computing the tables and simple baselines [00:",
    (report, "write"): "Writing the report [00:",
}


class Terminal(io.StringIO):
    def __init__(self):
        super().__init__()
        self.changed = threading.Condition()

    def isatty(self):
        return True

    def write(self, text):
        with self.changed:
            self.changed.notify_all()
            return super().write(text)

    def draws_again(self, text):
        with self.changed:
            seen = len(self.getvalue())
            return self.changed.wait_for(lambda: text in self.getvalue()[seen:], 30)


def test_each_phase_is_redrawn_while_it_blocks(monkeypatch, tmp_path):
    terminal, redrawn = Terminal(), []

    def blocking(f, text):
        def call(*arguments):
            if terminal.draws_again(text):
                redrawn.append(text)
            return f(*arguments)

        return call

    monkeypatch.setattr(sys, "stderr", terminal)
    monkeypatch.setattr(_progress, "_TICK", 0.05)
    monkeypatch.setattr(report, "write", lambda *_: None)
    for (owner, name), text in PHASES.items():
        monkeypatch.setattr(owner, name, blocking(getattr(owner, name), text))
    bench.run(toys.experiment(seeds=1), out=tmp_path, progress=True)
    assert redrawn == list(PHASES.values())
    assert terminal.getvalue().count("\n") == 1  # only the bar stays
    assert not [each for each in threading.enumerate() if "(tick)" in each.name]
