"""Run the five systems on several data sets, for the tables of `results/suite.md`.

    python -m benchmarks.suite [--sets ...] [--parts ...] [--out DIRECTORY] [--save]

An interrupted command continues with its finished runs. The tables also show the sets
and parts that earlier commands have left in the directory, whose `suite.csv` has the
rows of each set.
"""

import argparse
import itertools
import json
from pathlib import Path

import jax

from benchmarks.common.report import ROOT, header, insert, table
from benchmarks.suite import experiments, overview, sets, tables
from dbojax import bench
from dbojax.bench import directory

PAGE = ROOT / "benchmarks" / "results" / "suite.md"
TITLE = "The five systems on six data sets"
GROUPS = {"development": sets.DEVELOPMENT, "confirmation": sets.CONFIRMATION}


def run(name: str, part: str, out: Path, jobs: int | None) -> None:
    """Run one part on one set, and store its numbers beside its report."""
    if own := experiments.of(name, part, jobs):
        print(f"Running {part} on {name}.", flush=True)
        results = bench.running.compare(own, out / name / part, with_reference=True)
        text = json.dumps(experiments.numbers(results.comparisons))
        directory.replace(out / name / f"{part}.json", text.encode())
        jax.clear_caches()


def stored(names: tuple[str, ...], out: Path) -> tables.Found:
    """Return the numbers of the finished parts."""
    found: tables.Found = {}
    for name, part in itertools.product(names, experiments.PAIRS):
        if (file := out / name / f"{part}.json").exists():
            found.setdefault(name, {})[part] = json.loads(file.read_text("utf-8"))
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    names, parts = sum(GROUPS.values(), ()), experiments.NAMES
    parser.add_argument("--sets", nargs="*", choices=names, default=sets.DEVELOPMENT)
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--out", type=Path, default=Path("results/suite"))
    parser.add_argument("--jobs", type=int, help="runs at once")
    parser.add_argument("--save", action="store_true", help="write page and figure")
    flags = parser.parse_args()
    for name in flags.sets:
        sets.fields(name)  # so that a download fails before the first run
    for part, name in itertools.product(flags.parts, flags.sets):
        run(name, part, flags.out, flags.jobs)
    for group, members in GROUPS.items():
        if found := stored(members, flags.out):
            lines = [*table(tables.costs(found)), "", f"{header()}."]
            print("", *lines, sep="\n")
            if flags.save:
                insert(PAGE, TITLE, lines, group)
    if rows := overview.rows(found := stored(names, flags.out)):
        print("", *(lines := [*table(rows), "", f"{header()}."]), sep="\n")
        tables.write(found, flags.out / "suite.csv")
        if flags.save:
            insert(PAGE, TITLE, lines, "overview")
            tables.write(found, PAGE.with_suffix(".csv"))
            overview.figure(found).savefig(ROOT / "docs" / "pictures" / "bytes.png")


if __name__ == "__main__":
    main()
