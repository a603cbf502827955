"""Race only the README's two methods, at the settings that `race` has tuned.

python -m benchmarks.performance.network.headline results/link
"""

import json
import re
from pathlib import Path

import numpy as np

from benchmarks.performance.network import record
from benchmarks.performance.network.hosts import launched
from benchmarks.performance.network.race import DELAY, RATE, SEEDS
from benchmarks.performance.network.standings import OURS, Entry
from benchmarks.performance.network.tasks import TASKS
from dbojax.bench.statistics import spread


def row(race: str, name: str, out: Path) -> dict:
    page = record.PAGE.read_text("utf-8")
    [cell] = re.findall(rf"\| {race}: {re.escape(name)} \| (K .*) \|", page)
    settings = {key: json.loads(v) for key, v in map(str.split, cell.split(","))}
    case = {"race": race, "method": name, "settings": settings, "directory": str(out)}
    case["runs"] = [(RATE, seed) for seed in SEEDS]
    title = f"race {race} {name} {settings}"
    runs = record.once(out, title, launched, case, "worker.py", DELAY)
    entry = Entry(settings, {}, runs, TASKS[race].target)
    seconds = entry.last("seconds")
    return {
        "method": f"{race}: {name}",
        "seeds": f"{len(seconds)} of {len(runs)}",
        "seconds": spread(seconds),
        "steps": spread(entry.last("steps")),
        "seconds with compilation": f"{np.mean(seconds) + runs[0]['compilation']:.0f}",
    }


if __name__ == "__main__":
    out, names = record.arguments(__doc__).out, (OURS, "FedBiO, bfloat16")
    record.write("headline", [row(race, name, out) for race in TASKS for name in names])
