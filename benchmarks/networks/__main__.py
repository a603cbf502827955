"""Train networks as x and as y, and compare the "+" forms with simpler remedies.

    python -m benchmarks.networks [--parts ...] [--out DIRECTORY]

Four sites hold non-IID data. In `adapters` and `convolutions`, x weights 40 sources, of
which 24 give every row a wrong class, and the gap is that between plain training and
the good sources alone. In `encoder`, x is a small BERT. Baselines send float32, and
their rates are chosen on another seed. Our defaults were tuned on these tasks.

Finished runs are kept in the directory, so an interrupted command continues. Take a new
one after a change of the code. All parts take an hour on one core.
"""

import argparse
import dataclasses
import functools
import pickle
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

import dbojax as dbo
from benchmarks.common.rates import climbed
from benchmarks.common.report import header, spread, table
from benchmarks.networks import methods, tasks

TUNING, SEEDS = 100, (0, 1, 2)


@dataclasses.dataclass
class Part:
    """The runs of one task, and the rows of its table."""

    task: Callable[[int], tasks.Task]
    out: Path
    rows: dict[str, tuple] = dataclasses.field(default_factory=dict)

    def run(self, method: Callable, seed: int, rate: Any, **options: Any) -> dict:
        """Return a run; the option ``first`` names the method and rate before it."""
        named = {n: v[1] if n == "first" else v for n, v in options.items()}
        words = method.__name__, seed, rate, *sum(named.items(), ())
        file = self.out / ("-".join(map(str, words)) + ".pickle")
        if not file.exists():
            if first := options.get("first"):
                options["first"] = self.run(first[0], seed, first[1])["end"]
            self.out.mkdir(parents=True, exist_ok=True)
            found = self._measured(method, seed, rate, options)
            file.write_bytes(pickle.dumps(found))
            print(
                file.stem,
                *(f"{found[n]:.1f}" for n in ("validation", "seconds")),
                flush=True,
            )
        return pickle.loads(file.read_bytes())

    def _measured(self, method: Callable, seed: int, rate: Any, options: dict) -> dict:
        task, begin = self.task(seed), time.process_time()
        try:
            end = method(task, seed, rate, **options)
        except dbo.DivergedError:
            return {"validation": 0, "test": np.nan, "seconds": np.nan, "end": None}
        seconds = time.process_time() - begin
        return task.scores(end.x, end.y) | {"seconds": seconds, "end": end}

    def tuned(
        self, label: str, method: Callable, rate: float, trials: int = 1, **options: Any
    ) -> float:
        """Add a row at the rate whose validation accuracy beats both neighbors'.

        That accuracy is the mean over ``trials`` seeds.
        """

        def score(rate: float) -> float:
            runs = [
                self.run(method, TUNING + t, rate, **options) for t in range(trials)
            ]
            return float(np.mean([run["validation"] for run in runs]))

        rate = climbed(score, rate)
        self.add(label, method, rate, **options)
        return rate

    def add(
        self,
        label: str,
        method: Callable,
        rate: Any = None,
        seeds: int = 3,
        **options: Any,
    ) -> None:
        runs = [self.run(method, s, rate, **options) for s in SEEDS[:seeds]]
        self.rows[label] = rate, runs

    def mean(self, label: str) -> float:
        return float(np.mean([run["test"] for run in self.rows[label][1]]))

    def lines(self, **more: Callable[[str], str]) -> list[str]:
        rows, said = [], []
        for label, (rate, runs) in self.rows.items():
            tests, ends = (
                [r["test"] for r in runs],
                [r["end"] for r in runs if r["end"]],
            )
            rows += [
                {
                    "method": label,
                    "rate": f"{rate:g}" if rate else "none",
                    "test accuracy (%)": spread(tests)
                    if len(ends) == len(runs)
                    else "diverges",
                    **{name: cell(label) for name, cell in more.items()},
                    "MB": f"{ends[0].megabytes:.1f}" if ends else "",
                }
            ]
            if found := [texts for end in ends if (texts := end.history.problems())]:
                text = " ".join(found[0])
                said += [f'- {label}, {len(found)} of {len(runs)} runs: "{text}"']
        heading = "`problems()` is silent" + (", except for:" if said else ".")
        return [*table(rows), "", heading, *["", *said] * bool(said)]


def sources(task: Callable[[int], tasks.Task], out: Path) -> list[str]:
    part, low, high = Part(task, out), "plain training", "the good sources alone"
    rate = part.tuned(high, methods.good, 0.01)
    for label, method in ("EF-SOBA+", methods.server), ("C²DFB+", methods.ring):
        part.add(label, method, rate)
        part.add(f"{label}, uncompressed", method, rate, compressor=None)
    part.tuned("the true weights", methods.weighted, rate)
    # Training on wrong labels is too noisy for one seed to choose its rate.
    noisy = methods.plain, part.tuned(low, methods.plain, 0.01, trials=3)
    clean = methods.trusted, part.tuned("the trusted data alone", methods.trusted, 0.01)
    part.tuned(
        "plain, then the trusted data", methods.afterward, 0.003, trials=3, first=noisy
    )
    part.add("the filter", methods.filtered, rate, first=clean)
    part.tuned("RAFBO+", methods.rafbo, 0.1)
    part.add("EF-SOBA+ without `lower_step`", methods.server, seeds=1)

    def closed(label: str) -> str:
        gain, gap = (part.mean(own) - part.mean(low) for own in (label, high))
        return f"{100 * gain / gap:.0f}"

    return part.lines(**{"gap closed (%)": closed})


def encoder(out: Path) -> list[str]:
    part = Part(tasks.features, out)
    rate = part.tuned("dense AdamW", methods.adamw, 0.001)
    part.add("CD-Adam+", methods.adamw, rate, compressed=True)
    part.add("EF-SOBA+", methods.server)
    part.add("C²DFB+", methods.ring)
    part.tuned("linear probe", methods.probe, 0.03)
    for rate in 0.01, 0.03:
        part.add(f"EF-SOBA+, `upper_step=adam({rate})`", methods.hasty, rate, seeds=1)
    return part.lines()


PARTS = {
    "adapters": functools.partial(sources, tasks.adapters),
    "convolutions": functools.partial(sources, tasks.convolutions),
    "encoder": encoder,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--out", type=Path, default=Path("results/networks"))
    flags = parser.parse_args()
    for name in flags.parts:
        lines = [*PARTS[name](flags.out / name), "", f"{header()}."]
        print(*lines, sep="\n", flush=True)


if __name__ == "__main__":
    main()
