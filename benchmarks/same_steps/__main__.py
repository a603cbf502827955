"""Show that two versions take exactly the same steps.

    python -m benchmarks.same_steps main                # a commit, and the working tree
    python -m benchmarks.same_steps HEAD~1 HEAD         # two commits
    python -m benchmarks.same_steps main --trace-only --only "c2dfb|large"

Each setting of `settings.py` is compared in five aspects:

    trees        the classes, paths, shapes and dtypes of the state
    program      the traced step with all platforms' branches, in any order of lines
    cpu_program  the same with only the branches that a CPU takes
    bits         all states, metrics and packets of 50 steps on a CPU
    memory       the temporary bytes of the step, compiled for a CPU

Bits alone would miss a lost barrier, and any change of the code for GPUs. The exit
status is 1 if an aspect differs, or if a setting raises an error or is not finite.
Records are kept by the content of the package and of the settings, so a commit is
measured once, and the same command resumes.
"""

import argparse
import re
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.common.report import ROOT, table
from benchmarks.common.versions import unpacked
from benchmarks.same_steps.records import COMPILED, TRACED, Record, records_of
from benchmarks.same_steps.settings import SETTINGS


def cell(aspect: str, old: Record | None, new: Record | None) -> str:
    if old is None or new is None:
        return "error after" if old else "error before"
    if aspect not in old:  # real clients have no single program
        return ""
    if old[aspect] == new[aspect]:
        return "same"
    return f"{old[aspect]} -> {new[aspect]}" if aspect == "memory" else "differs"


def parsed(arguments: Sequence[str] | None) -> tuple[argparse.Namespace, list[str]]:
    """Return the options, and the names of the settings that they select."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.same_steps",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("before", help="a commit")
    add("after", nargs="?", help="another commit; by default the working tree")
    add("--only", default="", help="a regular expression for the names of the settings")
    add("--trace-only", action="store_true", help="leave out bits and memory")
    add(
        "--may-differ",
        action="append",
        default=[],
        choices=TRACED + COMPILED,
        help="report this aspect, but do not fail for it; may be repeated",
    )
    add("--all", action="store_true", help="also print the settings that are the same")
    add(
        "--out",
        type=Path,
        default=ROOT / "results" / "same_steps",
        help="the directory that keeps the records; by default results/same_steps",
    )
    options = parser.parse_args(arguments)
    if options.out.is_file():
        parser.error(f"--out must be a directory, but {options.out} is a file.")
    try:
        names = [name for name in SETTINGS if re.search(options.only, name)]
    except re.error as error:
        parser.error(f"--only must be a regular expression: {error}.")
    if not names:
        parser.error(f"--only matches none of the settings: {', '.join(SETTINGS)}.")
    return options, names


def main(arguments: Sequence[str] | None = None) -> int:
    options, names = parsed(arguments)
    aspects = TRACED if options.trace_only else TRACED + COMPILED
    versions = []
    with tempfile.TemporaryDirectory() as name:
        old = unpacked(options.before, Path(name, "before"))
        new = unpacked(options.after, Path(name, "after"))
        for commit, folder in (options.before, old), (options.after, new):
            print(commit or "The working tree", file=sys.stderr)
            versions += [records_of(folder, names, not options.trace_only, options.out)]
    pairs = dict(zip(names, zip(*versions, strict=True), strict=True))
    cells = {n: {a: cell(a, *pair) for a in aspects} for n, pair in pairs.items()}
    changed = {
        n: {a for a in aspects if cells[n][a] not in ("same", "")} for n in names
    }
    if shown := [n for n in names if options.all or changed[n]]:
        print(*table([{"setting": n} | cells[n] for n in shown]), "", sep="\n")
    for aspect in aspects:
        compared = [row[aspect] for row in cells.values() if row[aspect]]
        print(f"{aspect}: {compared.count('same')} of {len(compared)} are the same.")
    both = [pair for pair in pairs.values() if all(pair)]
    before, after = (sum(p[i].get("seconds", 0) for p in both) for i in (0, 1))
    print(f"Tracing took {before:.1f} CPU seconds before, and {after:.1f} after.")
    differs = any(own - set(options.may_differ) for own in changed.values())
    return int(differs or len(both) < len(names))


if __name__ == "__main__":
    sys.exit(main())
