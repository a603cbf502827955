"""Kill a writer at random moments: `killed_writer.py DIRECTORY KILLS`.

The writers are forks of this process, which saves the seconds of their imports. It
prints how many kills left an uncommitted part.
"""

import os
import signal
import sys
import time
import traceback
import warnings
from pathlib import Path

import numpy as np

import dbojax as dbo
import dbojax._checkpoint._orbax


def tree(step):
    return {"step": step, "weights": np.full(50_000, step), "rest": [np.full(2, -step)]}


def write(directory, pipe):
    """Restore and check the last save, then save forever and report each step."""
    warnings.simplefilter("error")  # as of a damaged save
    step, held = dbo.restore(directory, tree(0))
    np.testing.assert_equal(held, tree(step))
    os.write(pipe, b"%8d" % step)
    while True:
        step += 1
        for _ in range(2):  # the second save replaces the first
            dbo.save(directory, step, tree(step))
            os.write(pipe, b"%8d" % step)


def main(directory, kills):
    rng, finished, torn = np.random.default_rng(0), 0, 0
    for _ in range(kills + 1):  # the last writer checks what the one before left
        source, pipe = os.pipe()
        if (child := os.fork()) == 0:
            try:
                write(directory, pipe)
            finally:
                traceback.print_exc()
                os._exit(1)
        os.close(pipe)
        with open(source, "rb") as reports:
            restored = int(reports.read(8))
            assert restored >= finished, f"step {finished} is lost: got {restored}"
            steps = reports.read(8)
            time.sleep(rng.uniform(0, 0.03))
            os.kill(child, signal.SIGKILL)
            assert os.waitpid(child, 0)[1] == signal.SIGKILL
            finished = int((steps + reports.read())[-8:])
        torn += any(directory.glob("*-tmp*"))
    print(torn)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
