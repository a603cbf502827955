"""Run the same programs on two versions, and list those that have got worse.

    python -m benchmarks.against cf13f6cc              # a commit, and the working tree
    python -m benchmarks.against a8ae24e0 cf13f6cc     # two commits
    python -m benchmarks.against HEAD --system rafbo_plus
    python -m benchmarks.against 902eaf66 --yardstick --save

The yardstick scores EF-SOBA+ and C²DFB+ on the test rows of `uses.py`. A row is listed,
and the exit status is 1, if it is worse than plain optax with x frozen, or than any
of the releases, by more than the standard deviation of that rival's seeds. If our x is
frozen too, 1.5 % more than optax's loss is also allowed.

Each program of `programs.py` trains with five seeds, which draw its start, minibatches
and messages. Its score is the last loss on rows that no method sees, or the remaining
share of a quadratic's gap. A program is listed, and the exit status is 1, if

- it raises an error, or more of its seeds are not finite;
- its best seed is worse than the worst earlier one; or
- its mean exceeds the worst earlier seed by more than the range of the earlier seeds.

A difference below 0.5 % of the earlier decrease of the loss does not count.

C²DFB+ and EF-SOBA+ also solve the random problems of `survey.py`. A second table counts
those in which over 5 % or 25 % of the gap is left, and those that leave over twice the
earlier share plus a point ("worse"), or the reverse ("better"). The earlier version
runs a second time with other keys, which shows the counts of chance. Only an error in
the survey changes the exit status.

Results are kept by the content of the package and of the programs, so the same command
resumes.
"""

import argparse
import collections
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.against import survey, yardstick
from benchmarks.against.programs import PROGRAMS
from benchmarks.against.results import Program, results_of
from benchmarks.against.verdict import counts, harm, is_behind
from benchmarks.common.report import ROOT, header, insert, table
from benchmarks.common.versions import unpacked
from dbojax.bench.statistics import spread

SEEDS, OTHER_SEEDS = range(5), range(5, 10)
RELEASES = "1e78e63b", "902eaf66"  # 0.14 and 0.15
PAGE = ROOT / "benchmarks" / "results" / "yardstick.md"
Result = dict[str, Any] | None


def measured(
    folder: Path, programs: Sequence[Program], seeds: Sequence[int], out: Path
) -> list[Result]:
    results = results_of(folder, programs, seeds, out)
    minutes = sum(result["seconds"] for result in results if result) / 60
    print(f"  Its programs took {minutes:.1f} CPU minutes.", file=sys.stderr)
    return results


def cell(result: Result, name: str) -> str:
    if result is None:
        return "error"
    row = result["rows"][name]
    mean, low, high = (f(row["last"]) for f in (np.mean, np.min, np.max))
    rate = f" at {row['rate']:g}" if name.endswith("retuned") else ""
    return f"{mean:.3g} [{low:.3g}, {high:.3g}]{rate}"


def compared(program: Program, old: Result, new: Result) -> Iterator[dict[str, str]]:
    for name in new["rows"] if new else [program.name]:
        reason = "" if new else "it raises an error"
        if old and new:
            reason = harm(old["rows"][name], new["rows"][name])
        losses = {"before": cell(old, name), "after": cell(new, name)}
        yield {"program": name, "listed because": reason, **losses}


def yardstick_rows(
    programs: Sequence[yardstick.Program], folders: dict[str, Path], out: Path
) -> Iterator[dict[str, str]]:
    """Yield the scores of each program; the last of the ``folders`` is judged."""
    *_, newest = folders
    controls = list(dict.fromkeys(p.control for p in programs))
    plain = dict(
        zip(controls, measured(folders[newest], controls, SEEDS, out), strict=True)
    )
    columns = {"optax": [plain[p.control] for p in programs]}
    for version, folder in folders.items():
        print(f"The yardstick: {version}", file=sys.stderr)
        columns[version] = measured(folder, programs, SEEDS, out)
    for p, *results in zip(programs, *columns.values(), strict=True):
        scores = {
            name: next(iter(result["rows"].values()))["last"]
            if result
            else [np.nan] * 2
            for name, result in zip(columns, results, strict=True)
        }
        behind = [
            name
            for name, rival in scores.items()
            if is_behind(rival, scores[newest], 0.015 * (p.frozen and name == "optax"))
        ]
        cells = {name: spread(own) for name, own in scores.items()}
        yield {"program": p.name, "worse than": ", ".join(behind)} | cells


def surveyed(
    programs: Sequence[survey.Program], versions: dict[str, list[Result]]
) -> Iterator[dict[str, str]]:
    """Yield the counts of each version, for the programs that all of them ran."""
    groups = collections.defaultdict(lambda: {version: [] for version in versions})
    for program, *results in zip(programs, *versions.values(), strict=True):
        if None not in results:
            for version, result in zip(versions, results, strict=True):
                groups[program.group][version] += result["rows"]
    for group, left in groups.items():
        for version, own in left.items():
            cells = {"problems": len(own)} | counts(left["before"], own)
            row = {"survey": group, "version": version}
            yield row | {name: str(count) for name, count in cells.items()}


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.against",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("before", help="a commit")
    add("after", nargs="?", help="another commit; by default the working tree")
    add("--system", choices=sorted({p.system for p in PROGRAMS}), help="run only this")
    add(
        "--other-seeds",
        action="store_true",
        help="give `after` five other seeds, to see what chance alone lists",
    )
    add(
        "--sets",
        type=int,
        default=1,
        help="sets of 216 problems in the survey; by default 1, and 0 leaves it out",
    )
    add("--yardstick", action="store_true", help="run only the yardstick")
    add("--save", action="store_true", help="write the yardstick's page")
    add("--all", action="store_true", help="also print the programs that are no worse")
    add(
        "--out",
        type=Path,
        default=ROOT / "results" / "against",
        help="the directory that keeps the results; by default results/against",
    )
    options = parser.parse_args(arguments)
    uses, programs, drawn = (
        [p for p in own if options.system in (None, p.system)]
        for own in (yardstick.PROGRAMS, PROGRAMS, survey.PROGRAMS)
    )
    programs, drawn = ([], []) if options.yardstick else (programs, drawn)
    seeds = OTHER_SEEDS if options.other_seeds else SEEDS
    drawn, sets = drawn if options.sets else [], range(options.sets)
    again = [p._replace(keys=1) for p in drawn]
    if options.sets < 0:
        parser.error(f"--sets must be at least 0, got {options.sets}.")
    if options.out.is_file():
        parser.error(f"--out must be a directory, but {options.out} is a file.")
    with tempfile.TemporaryDirectory() as name:
        old = unpacked(options.before, Path(name, "before"))
        new = unpacked(options.after, Path(name, "after"))
        others = [c for c in RELEASES if c != options.before and uses]
        folders = {commit: unpacked(commit, Path(name, commit)) for commit in others}
        folders |= {options.before: old, options.after or "now": new}
        scored = list(yardstick_rows(uses, folders, options.out)) if uses else []
        print(options.before, file=sys.stderr)
        before = measured(old, programs, SEEDS, options.out)
        print(options.after or "The working tree", file=sys.stderr)
        after = measured(new, programs, seeds, options.out)
        versions = {
            "before": (old, drawn),
            "before, other keys": (old, again),
            "after": (new, again if options.other_seeds else drawn),
        }
        left = {}
        for version, own in versions.items() if drawn else ():
            print(f"The survey: {version}", file=sys.stderr)
            left[version] = measured(*own, sets, options.out)
    rows = [
        row
        for own in map(compared, programs, before, after, strict=True)
        for row in own
    ]
    rows += [
        row
        for program, result in zip(drawn, left.get("after", ()), strict=True)
        if result is None
        for row in compared(program, None, None)
    ]
    listed = [row for row in rows if row["listed because"]]
    if scored:
        print("The yardstick: test loss, or wrong classes in percent.\n")
        print(*(lines := [*table(scored, left=2), "", f"{header()}."]), "", sep="\n")
        if options.save:
            insert(PAGE, "The yardstick", lines)
    if shown := rows if options.all else listed:
        print("Last test loss: mean [best, worst] of the seeds.\n")
        print(*table(shown, left=2), "", sep="\n")
    if programs:
        print(
            f"{len(listed)} of {len(rows)} rows got worse, in {len(programs)} programs."
        )
    if skipped := before.count(None):
        print(f"{skipped} programs raise on {options.before}, and were not compared.")
    if counted := list(surveyed(drawn, left)):
        print("", *table(counted, left=2), sep="\n")
    return int(bool(listed) or any(row["worse than"] for row in scored))


if __name__ == "__main__":
    sys.exit(main())
