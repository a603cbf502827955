"""The command line and the stored runs of the groundwater and tolls benchmarks."""

import argparse
import os
from pathlib import Path

from benchmarks.common import report
from benchmarks.common.kept import kept_in
from benchmarks.gallery import PAGE, TITLE

SEEDS = 0, 1, 2
stored = kept_in(report.ROOT / "results" / "gallery")


def arguments(description: str, files: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description)
    science = Path(os.environ.get("DBOJAX_DATA", "."), "science")
    parser.add_argument("--data", type=Path, default=science, help="their directory")
    parser.add_argument("--save", action="store_true", help="rewrite the page")
    flags = parser.parse_args()
    if missing := [name for name in files if not (flags.data / name).is_file()]:
        parser.error(f"{flags.data} lacks {', '.join(missing)}. Pass `--data`.")
    return flags


def publish(part: str, lines: list[str], save: bool) -> None:
    lines = [f"{report.header()}.", *lines]
    print("\n".join(lines))
    if save:
        report.insert(PAGE, TITLE, lines, part)
