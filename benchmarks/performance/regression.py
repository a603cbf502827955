"""Time the programs of `speed.py` with this checkout and with the release, in turns.

    python -m benchmarks.performance.regression                # beside the release
    python -m benchmarks.performance.regression HEAD~3         # beside another commit

Each version has a process of its own, and both run on the same core. The speed of a
shared machine changes within seconds, so figures of separate runs cannot be compared.
The same step can also take a third longer in one process than in the next, so all is
repeated in several pairs of processes.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import functools
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np

from benchmarks.common.report import ROOT, quartiles, table
from benchmarks.common.timing import in_turns, prepare
from benchmarks.common.versions import checkout, environment
from benchmarks.performance.speed_cases import CASES

RELEASE = "3b87925"
TURNS = 9  # in each pair of processes


def serve() -> None:
    """Read numbers of cases, and print the label and the seconds of our program."""
    timers = functools.lru_cache(maxsize=1)(lambda case: CASES[case]())
    for line in sys.stdin:
        label, timer = next(iter(timers(int(line)).items()))
        print(label, timer(), sep="\t", flush=True)


@contextlib.contextmanager
def version(folder: Path) -> Iterator[Callable[[int], tuple[str, float]]]:
    """Yield a function that times a case with the package in a folder."""
    with subprocess.Popen(
        [sys.executable, "-P", __file__, "--serve"],
        env=environment(folder),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:

        def timed(case):
            print(case, file=process.stdin, flush=True)
            if not (answer := process.stdout.readline()):
                raise SystemExit(f"Case {case} failed with the package in {folder}.")
            label, seconds = answer.split("\t")
            return label, float(seconds)

        yield timed


def compared(case: int, now: Callable, before: Callable) -> tuple[str, np.ndarray]:
    """Return the label of a case, and the seconds of both versions: (2, turns)."""
    (label, _), _ = now(case), before(case)  # compiles
    timers = {"now": lambda: now(case)[1], "before": lambda: before(case)[1]}
    return label, np.stack(list(in_turns(timers, TURNS).values()))


def row(label: str, seconds: list[np.ndarray]) -> dict[str, str]:
    """Return a row of the table, given the seconds in each pair of processes."""
    now, before = np.hstack(seconds)
    return {
        "what": label,
        "ms": quartiles(1e3 * now),
        "before, ms": quartiles(1e3 * before),
        "ratio": quartiles(now / before, 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("commit", nargs="?", default=RELEASE)
    parser.add_argument("--only", type=int, nargs="+", help="numbers of rows, from 0")
    parser.add_argument("--pairs", type=int, default=5, help="of processes")
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    prepare()
    if options.serve:
        serve()
        return
    seconds_of = collections.defaultdict(list)
    with tempfile.TemporaryDirectory() as folder:
        old = checkout(options.commit, Path(folder))
        for _ in range(options.pairs):
            with version(ROOT) as now, version(old) as before:
                for case in options.only or range(len(CASES)):
                    label, seconds = compared(case, now, before)
                    seconds_of[label].append(seconds)
    print(*table([row(*each) for each in seconds_of.items()]), sep="\n")


if __name__ == "__main__":
    main()
