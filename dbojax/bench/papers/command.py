"""The command ``dbojax reproduce``."""

import argparse
import functools
import json
import sys
import warnings
from collections.abc import Iterator, Mapping
from pathlib import Path

from dbojax._helpers import _check, _text
from dbojax.base import BiasWarning
from dbojax.bench import command
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers import PAPERS, reproducing
from dbojax.bench.papers.paper import Measurement, Paper, Table
from dbojax.bench.registry import components
from dbojax.bench.report import formats

DESCRIPTION = (
    "Test a paper's claims with our formulation of its method and of its experiments, "
    "and compute a verdict for each. The default size suits two CPU cores. A killed "
    "run resumes when it is started again."
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    add("paper", help=f"one of {', '.join(PAPERS)}, or file.py:PAPER for your own")
    sizes = parser.add_mutually_exclusive_group()
    size = functools.partial(sizes.add_argument, action="store_const", dest="size")
    size(
        "--short",
        const="short",
        help="small runs; a paper takes up to 4 minutes on two cores",
    )
    size(
        "--full",
        const="full",
        help="larger models and longer runs, for an accelerator, but no paper's whole "
        "protocol; first prints what it runs and lacks, and estimates its time",
    )
    parser.set_defaults(size="default")
    add("--long", action="store_true", help="add the long parts, which c2dfb has")
    add("--out", type=Path, help="(default: results/PAPER, or results/PAPER-SIZE)")
    add("--fresh", action="store_true", help="compute finished runs again")
    add("--tune", action="store_true", help="search the stored step sizes again")
    add(
        "--only",
        metavar="PART",
        help="run one part, also an optional one, without verdicts",
    )
    add(
        "--compile",
        action="store_true",
        help="run nothing; print memory and operations",
    )


def _indented(line: str) -> None:
    print(f"  {_text.for_terminal(line)}", flush=True)


def _announced(
    paper: Paper, parts: Mapping[str, Experiment | Measurement], tune: bool
) -> Iterator[str]:
    """Yield what the full size runs and lacks, and an estimate of its cost."""
    yield from formats.paragraph(paper.full).splitlines()
    timed = {name: part for name, part in parts.items() if isinstance(part, Experiment)}
    yield from reproducing.cost_of(timed, tune) if timed else ()
    if others := [name for name in parts if name not in timed]:
        yield f"Measurements are not estimated: {', '.join(others)}."


def main(flags: argparse.Namespace) -> int:
    """Run the command. Its exit status is 0 also if a claim is not reproduced."""
    with warnings.catch_warnings():
        if flags.paper in PAPERS:  # their baselines are biased on purpose
            warnings.simplefilter("ignore", BiasWarning)
        return _main(flags)


def _main(flags: argparse.Namespace) -> int:
    paper = components.look_up("paper", PAPERS, flags.paper).value
    message = f"{flags.paper} must be a `dbojax.bench.papers.Paper`."
    _check.that(isinstance(paper, Paper), message)
    tell = functools.partial(print, file=sys.stderr)
    suffix = "" if flags.size == "default" else f"-{flags.size}"
    out = (flags.out or Path("results", paper.name + suffix)).expanduser()
    parts = paper.parts(flags.size)
    _check.that(
        flags.only in (None, *parts),
        f"`--only` must be one of {', '.join(parts)}, got {flags.only!r}.",
    )
    command.cache_compilations()
    options = {"resume": not flags.fresh, "tune": flags.tune}
    if flags.size == "full" and not flags.compile:
        judged = reproducing.judged_parts(paper, flags.size, flags.long)
        names = [flags.only] if flags.only else judged
        for line in _announced(paper, {n: parts[n] for n in names}, flags.tune):
            tell(_text.for_terminal(line), flush=True)
    if flags.compile:
        print("For one run on one device. The body of an inner loop is counted once.")
        for name in [flags.only] if flags.only else parts:
            done = reproducing.compile_part(parts[name], _indented)
            print(f"{name}: {'compiled' if done else 'nothing to compile'}", flush=True)
    elif flags.only:
        part = parts[flags.only]
        result = reproducing.run_part(flags.only, part, out, progress=True, **options)
        if isinstance(part, Experiment):
            _, caption, cells = Table.of(result)
            print(formats.paragraph(caption), formats.as_text(cells), sep="\n")
        else:
            print(json.dumps(result))
    else:
        run = functools.partial(reproducing.reproduce, long=flags.long)
        print(run(paper, flags.size, out=out, progress=tell, **options).as_text())
        print(f"\nThe page is {_text.for_terminal(out / f'{paper.name}.md')}.")
        if not flags.long and parts.keys() & set(paper.long):
            print("`--long` runs further experiments, and judges their claims.")
    return 0
