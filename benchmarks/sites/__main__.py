"""Write the tables of `results/sites.md`.

    python -m benchmarks.sites [--parts ...] [--save]

The directory `DBOJAX_DATA` must have the files that the page lists, in `natural/`.
"""

import argparse
import importlib

from benchmarks.common.report import ROOT, header, insert

PAGE = ROOT / "benchmarks" / "results" / "sites.md"
PARTS = "alphabets", "tables", "sources", "fleet"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--save", action="store_true", help="write the page")
    flags = parser.parse_args()
    for name in flags.parts:
        part = importlib.import_module(f"benchmarks.sites.{name}")
        lines = [*part.lines(), "", f"{header()}."]
        print(*lines, sep="\n", flush=True)
        if flags.save:
            insert(PAGE, "Real and unequal sites", lines, name)


if __name__ == "__main__":
    main()
