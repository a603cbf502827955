"""The five systems on digits: `dbojax bench`, started from the checkout.

python benchmarks/demo.py           # tables, CSV files, figures and a report
python benchmarks/demo.py --tune    # search the step sizes again, and print the tries
"""

import sys
from pathlib import Path

sys.path[0] = str(Path(__file__).resolve().parents[1])  # the checkout

from benchmarks.bootstrap import ensure

ensure("bench")

import argparse

from dbojax import cli


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--steps", type=int)
    parser.add_argument("--seeds", type=int)
    parser.add_argument("--tune", action="store_true", help="search the step sizes")
    parser.add_argument("--out", type=Path, default=Path("results/demo"))
    options = parser.parse_args()
    out, tune = options.out, "auto" if options.tune else None
    flags = {"steps": options.steps, "seeds": options.seeds, "tune": tune, "out": out}
    given = [f"--{name}={value}" for name, value in flags.items() if value is not None]
    if status := cli.main(["bench", "--fresh", *given]):
        sys.exit(status)
    if options.tune:
        print("", (out / "tuning.csv").read_text("utf-8"), sep="\n")


if __name__ == "__main__":
    main()
