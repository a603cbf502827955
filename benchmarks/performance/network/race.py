"""Seconds to a test accuracy, for four processes that share a slow link.

    python -m benchmarks.performance.network.race results/link [RACE/METHOD ...]

It tunes and races the named methods, by default all, and writes the page from all that
the directory has. RACE is features, sources or fast. All take about 100 CPU
minutes. This needs what `hosts` needs, and PyTorch.
"""

from pathlib import Path

from benchmarks.performance.network import record, standings, timing, tuning
from benchmarks.performance.network.hosts import launched
from benchmarks.performance.network.racers import FROZEN
from benchmarks.performance.network.standings import Entry
from benchmarks.performance.network.tasks import TASKS

RATE, DELAY, SEEDS = 10, 50, range(3)  # Mbit/s, and ms in each direction
FAST = "EF-SOBA+, local steps", "EF-SOBA+"  # these also race on 1 Gbit/s without delay


def raced(race: str, name: str, out: Path, is_asked: bool) -> Entry | None:
    """Return what the directory has of a method; measure the rest if it is asked."""
    if is_fast := race == "fast":
        race = "features"
    if not (is_asked or record.has(out, f"tuned {race} {name}")):
        return None
    settings, trial = tuning.tuned(race, name, out)
    entry = Entry(settings, trial, [], TASKS[race].target)
    title = f"{'fast' if is_fast else 'race'} {race} {name} {settings}"
    if not record.has(out, title) and not (is_asked and entry.reaches(trial)):
        return None if is_fast else entry
    runs = [(1000 if is_fast else RATE, seed) for seed in SEEDS]
    case = {"race": race, "method": name, "settings": settings, "runs": runs}
    worker = "pytorch.py" if name == "PowerSGD" else "worker.py"
    given = case | {"directory": str(out)}, worker, 0 if is_fast else DELAY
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
    cases = [*tuning.chosen([]), *(("fast", name) for name in FAST)]
    asked = list(tuning.chosen(only)) if only else cases
    found: dict[str, dict[str, Entry]] = {race: {} for race, _ in cases}
    for race, name in cases:
        if entry := raced(race, name, out, (race, name) in asked):
            found[race][name] = entry
    fast, ours = found.pop("fast"), ("sources", standings.OURS)
    has_control = ours in asked or record.has(out, "frozen")
    control = record.once(out, "frozen", frozen, out) if has_control else []
    standings.write(found, fast, control)


if __name__ == "__main__":
    main(**vars(record.arguments(__doc__)))
