"""Time what users wait for, beside what they would take instead.

    # exits with 1 if something got slower
    python -m benchmarks.performance.speed
    # compares with another baseline
    python -m benchmarks.performance.speed --against FILE
    # writes the baseline
    python -m benchmarks.performance.speed --save

The programs of a row take turns, and ratios are taken within a turn. Something got
slower if both its ratio and its milliseconds grew by a fifth beyond noise: the lower
quartile is now above 1.2 times the upper quartile of the baseline. Ratios alone would
also grow where the other program got faster. On a CPU everything runs on one core, and
the time is that of the processor. So other programs disturb it little, and a baseline
holds for any number of cores.
"""

import argparse
import json
import re
from pathlib import Path

import jax
import numpy as np

from benchmarks.common.report import header, quartiles, table
from benchmarks.common.timing import in_turns, is_slower, now, prepare
from benchmarks.performance.speed_cases import CASES, LENGTH, NODES

RESULTS = Path(__file__).resolve().parents[1] / "results"
TURNS = 15


def measure(timers):
    """Return ``{"what / beside": (seconds, ratios)}`` of programs that take turns."""
    seconds = in_turns(timers, TURNS)
    own, *others = seconds
    return {
        f"{own} / {other}": (seconds[own], seconds[own] / seconds[other])
        for other in others
    }


def measured(seconds, ratios):
    """Return what a baseline contains: quartiles of milliseconds and of ratios."""
    return np.quantile([1e3 * seconds, ratios], [0.25, 0.5, 0.75], axis=1).T


def rows(timings, before):
    """Return a row of the table for each comparison."""
    lines = []
    for name, (seconds, ratios) in timings.items():
        what, beside = name.split(" / ")
        known = before.get(name)
        slower = known and all(
            map(is_slower, measured(seconds, ratios), known, strict=True)
        )
        lines.append(
            {
                "what": what,
                "beside": beside,
                "ms": quartiles(1e3 * seconds, 2),
                "ratio": quartiles(ratios, 2),
                "baseline": f"{known[1][1]:.2f}" if known else "none",
                "slower": "YES" if slower else "no",
            }
        )
    return lines


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--against", type=Path, help="by default that of this device")
    parser.add_argument("--save", action="store_true", help="write the baseline")
    options = parser.parse_args()
    prepare()

    kind = re.sub(r"[^a-z0-9]+", "-", jax.devices()[0].device_kind.lower())
    own, begin = RESULTS / f"speed-{kind}.json", now()
    path = options.against or own
    before = json.loads(path.read_text("utf-8")) if path.exists() else {}
    timings = {}
    for case in CASES:
        timers = case()
        new = measure(timers)
        if any(row["slower"] == "YES" for row in rows(new, before)):
            new = measure(timers)  # other programs may have disturbed it
        timings |= new
    lines = rows(timings, before)
    minutes = (now() - begin) / 60
    print(*table(lines, left=2), "", sep="\n")
    print(f"Steps are those of {NODES} nodes with {LENGTH} parameters, on one core.")
    print(f"{header()}; {minutes:.1f} minutes.")
    if options.save:
        kept = {
            name: measured(*values).round(4).tolist()
            for name, values in timings.items()
        }
        own.write_text(json.dumps(kept, indent=1, ensure_ascii=False) + "\n", "utf-8")
        return 0
    return int(any(row["slower"] == "YES" for row in lines))


if __name__ == "__main__":
    raise SystemExit(main())
