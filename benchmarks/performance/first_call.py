"""The first call, a step and the peak memory of models with many leaves.

    python -m benchmarks.performance.first_call    # beside dense baselines
    python -m benchmarks.performance.first_call --against COMMIT
    python -m benchmarks.performance.first_call --against COMMIT --only same

Each measurement is a new process without a compilation cache. Times are processor
seconds of all its threads. The first call has `init`, tracing, compiling and the first
steps, but no imports. An earlier commit is stopped after five minutes, and counts once.
"""

import argparse
import compileall
import functools
import json
import os
import resource
import signal
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.common.report import ROOT, header, table
from benchmarks.common.versions import checkout

LONGEST, IMPORTS = 300, 10  # seconds
SMALL, LARGE = "transformer:96", "transformer:304"  # 1.0 and 10.0 million parameters
MLPS = [
    ("mlp:40", "ef_soba_plus", "y"),
    ("mlp:40", "c2dfb_plus", "y"),
    ("mlp:40", "ef_soba_plus", "x"),
    ("mlp:40", "cd_adam", "y"),
    ("mlp:40", "cd_adam_plus", "y"),
    ("mlp:4", "ef_soba_plus", "y"),
    ("mlp:4", "c2dfb_plus", "y"),
]
# The uncompressed baseline of each system, and its two forms.
SYSTEMS = {
    "rafbo_whole": ("rafbo", "rafbo_plus"),
    "c2dfb_dense": ("c2dfb", "c2dfb_plus"),
    "fg2u": ("fg2u", "fg2u_plus"),
    "soba": ("ef_soba", "ef_soba_plus"),
    "adam": ("cd_adam", "cd_adam_plus"),
}
Costs = dict[str, float]


def measured(package: Path, *case: str) -> Costs:
    """Run a case; if it is stopped, only its first call is known."""
    script = Path(__file__).with_name("first_call_cases.py")
    variables = {"PYTHONPATH": str(package), "JAX_ENABLE_COMPILATION_CACHE": "0"}
    environment = {k: v for k, v in os.environ.items() if k != "PJRT_NPROC"} | variables
    command = [sys.executable, script, *case]
    process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE)
    if package != ROOT:
        resource.prlimit(process.pid, resource.RLIMIT_CPU, (LONGEST + IMPORTS,) * 2)
    printed, _ = process.communicate()
    is_stopped = package != ROOT and process.returncode == -signal.SIGKILL
    found = {"first": LONGEST} if is_stopped else json.loads(printed)
    print(package.name, *case, found, flush=True)
    return found


def medians(repeats: int, *cases: tuple) -> list[Costs]:
    """Measure cases in turn, so that a change of the machine's speed affects all."""
    runs: list[list[Costs]] = [[] for _ in cases]
    for _ in range(repeats):
        for case, own in zip(cases, runs, strict=True):
            if all("step" in each for each in own):
                own.append(measured(*case))
    return [{k: statistics.median(r[k] for r in own) for k in own[-1]} for own in runs]


def mlp_rows(old: Path, repeats: int, case: tuple[str, str, str]) -> list[dict]:
    before, now = medians(repeats, (old, *case), (ROOT, *case))
    over = "" if "step" in before else "over "
    row = {
        "method": f"`{case[1]}`" + ", network as x" * (case[2] == "x"),
        "leaves": case[0].split(":")[1],
        "first call, s": f"{now['first']:.1f}",
        "before, s": f"{over}{before['first']:.1f}",
        "times faster": f"{over}{before['first'] / now['first']:.2f}",
        "step, ms": f"{now['step']:.1f}",
        "before, ms": "" if over else f"{before['step']:.1f}",
    }
    return [row]


def transformer_rows(old: Path, repeats: int, baseline: str) -> list[dict]:
    forms = [(ROOT, SMALL, name, "x") for name in SYSTEMS[baseline]]
    before, *found = medians(repeats, (old, SMALL, baseline, "x"), *forms)
    rows = []
    for name, now in zip(SYSTEMS[baseline], found, strict=True):
        large = measured(ROOT, LARGE, name, "x")
        growth = (f"{large[k] / now[k]:.1f}" for k in ("first", "step", "memory"))
        rows.append(
            {
                "method": f"`{name}`",
                "first call, s": f"{now['first']:.0f}",
                "baseline's, s": f"{before['first']:.0f}",
                "ratio": f"{now['first'] / before['first']:.2f}",
                "step, ms": f"{now['step']:.0f}",
                "memory, MB": f"{now['memory']:.0f}",
                "last / first loss": f"{now['loss']:.2f}",
                "growth of first call, step, memory": ", ".join(growth),
            }
        )
    return rows


def release_rows(old: Path, repeats: int, name: str) -> list[dict]:
    """Run both at once: on one core, they then meet the same speed of the machine."""
    cases = [(package, SMALL, name, "x") for package in (old, ROOT)]
    with ThreadPoolExecutor(2) as pool:
        [before], [now] = pool.map(functools.partial(medians, repeats), cases)
    ratios = {
        f"{k} / before": f"{now[k] / before[k]:.2f}"
        for k in ("first", "step", "memory")
        if k in before
    }
    return [{"method": f"`{name}`"} | ratios]


def main() -> None:
    parts: dict[str, tuple[Callable, list]] = {
        "mlp": (mlp_rows, MLPS),
        "transformer": (transformer_rows, list(SYSTEMS)),
        "same": (release_rows, [name for pair in SYSTEMS.values() for name in pair]),
    }
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="+", choices=parts)
    parser.add_argument("--against", help="a commit, which then runs the baselines")
    parser.add_argument("--repeats", type=int, default=3, help="of each measurement")
    parser.add_argument("--jobs", type=int, default=1, help="processes at once")
    options = parser.parse_args()
    runs = "Single runs" if options.repeats == 1 else f"Medians of {options.repeats}"
    with (
        tempfile.TemporaryDirectory() as work,
        ThreadPoolExecutor(options.jobs) as pool,
    ):
        old = checkout(options.against, Path(work)) if options.against else ROOT
        compileall.compile_dir(old / "dbojax", quiet=1)
        for part in options.only or (parts if options.against else ["transformer"]):
            rows_of, cases = parts[part]
            found = pool.map(functools.partial(rows_of, old, options.repeats), cases)
            footer = f"{runs}. {header()}."
            lines = [*table([row for rows in found for row in rows]), "", footer]
            print(*lines, sep="\n")


if __name__ == "__main__":
    main()
