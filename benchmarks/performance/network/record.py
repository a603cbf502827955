"""The sites' files and the finished cases of a measurement, and its page."""

import argparse
import functools
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax

import dbojax as dbo
from benchmarks.common.report import ROOT, header, insert, table
from benchmarks.performance.network.hosts import can_isolate
from examples.slow_link import train as example
from examples.slow_link.split import split

PAGE = ROOT / "benchmarks" / "results" / "link.md"


def arguments(description: str) -> argparse.Namespace:
    """Read the command line, and write the sites' files."""
    parser = argparse.ArgumentParser(description=description.splitlines()[0])
    advice = "keeps the finished cases; take a new one after changing the code"
    parser.add_argument("out", type=Path, help=advice)
    parser.add_argument("only", nargs="*", help="measure only these; see the script")
    given = parser.parse_args()
    out = given.out = given.out.resolve()
    if not can_isolate():
        raise SystemExit("This needs `ip`, `tc`, and the right to make namespaces.")
    if not (out / "site3.npz").exists():
        split(out)
    return given


@functools.cache
def load(out: Path, part: str) -> tuple:
    """Return images and labels of all sites on one device, for the simulation."""
    placed = example.load(out, part, dbo.mesh(example.SITES))
    return jax.device_put(jax.device_get(placed))


def has(out: Path, name: str) -> bool:
    return (out / f"{name}.json").exists()


def once(out: Path, name: str, measure: Callable, *args: Any) -> Any:
    """Measure a case, unless the directory has it."""
    file = out / f"{name}.json"
    if not has(out, name):
        print(f"Measuring {name}.", flush=True)
        file.write_text(json.dumps(measure(*args)))
    return json.loads(file.read_text())


def show(*tables: list[dict]) -> list[str]:
    """Print the tables that have rows, and return their lines."""
    lines = [line for rows in tables if rows for line in (*table(rows), "")]
    print(*lines, sep="\n")
    return lines


def write(part: str, *tables: list[dict]) -> None:
    insert(PAGE, "Seconds on a real link", [*show(*tables), f"{header()}."], part)
