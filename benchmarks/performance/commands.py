"""Time whole commands: beside an earlier commit, plain JAX, one core and fewer runs.

    python -m benchmarks.performance.commands --against 6792300e

These are wall times of processes, imports and reports included, so run it on an idle
Linux machine with two cores or more; it uses two.
"""

import argparse
import compileall
import contextlib
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np
import psutil

from benchmarks.common.report import ROOT, header, table
from benchmarks.common.versions import checkout

MNIST = "--task representation --data mnist --side 14 --model mlp:64 --batch-size 64"
TUNED = f"{MNIST} --methods soba,ma_soba,c_soba --steps 400 --tune 12 --seeds 3"
GIVEN = f"{MNIST} --methods soba:upper_step=0.3:lower_step=0.1 --controls none"
CORES = sorted(os.sched_getaffinity(0))[:2]


class Cost(NamedTuple):
    seconds: float
    megabytes: float  # the largest resident memory of all processes together


def python(command: str, package: Path, cache: Path, cores: int = 2) -> Cost:
    """Run Python with a package and a directory of caches, and measure it."""
    environment = {k: v for k, v in os.environ.items() if not k.startswith("JAX_")}
    environment |= {"PYTHONPATH": str(package), "XDG_CACHE_HOME": str(cache)}
    if "DBOJAX_DATA" not in environment:  # downloads stay where they are
        environment["JAX_COMPILATION_CACHE_DIR"] = str(cache)
        del environment["XDG_CACHE_HOME"]
    pinned = ["taskset", "--cpu-list", ",".join(map(str, CORES[:cores]))]
    begin = time.perf_counter()
    with (cache.parent / "log").open("w+") as log:
        process = psutil.Popen(
            [*pinned, sys.executable, *command.split()],
            cwd=cache.parent,
            env=environment,
            stdout=log,
            stderr=log,
        )
        most = 0
        while process.poll() is None:
            with contextlib.suppress(psutil.Error):
                family = process, *process.children(recursive=True)
                most = max(most, sum(each.memory_info().rss for each in family))
            time.sleep(0.25)
        if process.returncode:
            raise SystemExit(Path(log.name).read_text())
    return Cost(time.perf_counter() - begin, most / 1e6)


def row(what: str, beside: str, ours: float, other: float) -> dict[str, str]:
    cells = what, beside, f"{ours:.0f}", f"{other:.0f}", f"{ours / other:.2f}"
    print(*cells, sep="; ", flush=True)
    return dict(zip(("what", "beside", "ours", "other", "ratio"), cells, strict=True))


def rows(old: Path, commit: str, work: Path, only: list[str]) -> Iterator[dict]:
    def bench(flags: str, name: str, package: Path = ROOT, cores: int = 2) -> Cost:
        command = f"-m dbojax bench {flags} --fresh --out {name}"
        return python(command, package, work / f"cache-{name}", cores)

    for cache in (each for each in ("empty", "warm") if each in only):
        pairs = [(bench("", f"old-{n}", old), bench("", f"now-{n}")) for n in range(3)]
        print(*pairs, sep="\n", flush=True)
        before, now = np.median(pairs, axis=0)
        yield row(f"default benchmark, {cache} cache, s", commit, now[0], before[0])
        yield row("the same, MB", commit, now[1], before[1])
    if "tuned" in only:
        what, ours = "tuned comparison on MNIST, s", bench(TUNED, "tuned").seconds
        yield row(what, commit, ours, bench(TUNED, "tuned-before", old).seconds)
    if "plain" in only:
        what, ours = "tuned comparison on MNIST, s", bench(TUNED, "plain").seconds
        by_hand = "-m benchmarks.performance.by_hand tuned"
        yield row(what, "plain JAX", ours, python(by_hand, ROOT, work / "none").seconds)
        one = bench(TUNED, "one-core", cores=1).seconds
        yield row("the same on one core, s", "two cores", one, ours)
    if "growth" in only:
        many, few = (bench(f"{GIVEN} --seeds {n}", f"seeds-{n}") for n in (40, 4))
        for unit, ours, other in zip(("s", "MB"), many, few, strict=True):
            yield row(f"40 runs on MNIST, {unit}", "4 runs", ours, other)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parts = ["empty", "warm", "tuned", "plain", "growth"]
    parser.add_argument("--against", default="6792300e", help="a commit")
    parser.add_argument("--only", nargs="+", choices=parts, default=parts)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        old = checkout(options.against, Path(directory))
        for package in (old, ROOT):  # as pip does
            compileall.compile_dir(package / "dbojax", quiet=1)
        measured = list(rows(old, options.against, Path(directory), options.only))
    lines = [*table(measured, left=2), "", f"{header()}."]
    print(*lines, sep="\n")


if __name__ == "__main__":
    main()
