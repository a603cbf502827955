"""Seconds to a test accuracy, for four processes that share a slow link.

    python -m benchmarks.performance.network.race results/link [RACE/METHOD ...]

It tunes each method, races it, and writes the page; with names, it only measures these.
It takes two hours, and needs what `hosts` needs, and PyTorch.
"""

from pathlib import Path

from benchmarks.performance.network import record, standings, timing, tuning
from benchmarks.performance.network.hosts import launched
from benchmarks.performance.network.racers import FROZEN, RACERS
from benchmarks.performance.network.standings import Entry
from benchmarks.performance.network.tasks import TASKS

RATE, DELAY, SEEDS = 10, 50, range(3)  # Mbit/s, and ms in each direction
FAST = "EF-SOBA+, local steps", "EF-SOBA+"  # these also race on 1 Gbit/s without delay


def raced(race: str, name: str, out: Path, is_fast: bool = False) -> Entry:
    settings, trial = tuning.tuned(race, name, out)
    entry = Entry(settings, trial, [], TASKS[race].target)
    if not entry.reaches(trial):
        return entry
    runs = [(1000 if is_fast else RATE, seed) for seed in SEEDS]
    case = {"race": race, "method": name, "settings": settings, "runs": runs}
    worker = "pytorch.py" if name == "PowerSGD" else "worker.py"
    given = case | {"directory": str(out)}, worker, 0 if is_fast else DELAY
    title = f"{'fast' if is_fast else 'race'} {race} {name} {settings}"
    return entry._replace(runs=record.once(out, title, launched, *given))


def frozen(out: Path) -> list[timing.Run]:
    """Simulate our method of the second race with equal weights of all sources."""
    settings, _ = tuning.tuned("sources", standings.OURS, out)
    given = "sources", FROZEN, settings, out
    return [
        record.once(out, f"frozen {s} {settings}", tuning.simulated, *given, s, 1e6)
        for s in SEEDS
    ]


def main(out: Path, only: list[str]) -> None:
    found: dict[str, dict[str, Entry]] = {race: {} for race in RACERS}
    for race, name in tuning.chosen(only):
        found[race][name] = raced(race, name, out)
    if only:
        return
    fast = {name: raced("features", name, out, is_fast=True) for name in FAST}
    standings.write(found, fast, frozen(out))


if __name__ == "__main__":
    main(**vars(record.arguments(__doc__)))
