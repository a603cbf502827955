"""Time a GPU beside PyTorch, and check its results against a CPU's.

    python -m benchmarks.performance.gpu           # rewrites benchmarks/results/gpu.md
    python -m benchmarks.performance.gpu --small   # tiny sizes, which a CPU can run
    python -m benchmarks.performance.gpu --only "CD-Adam, sign" --kernels 10

It needs the extra `bench`, and a build of PyTorch for CUDA. It fails if a result
differs from the CPU's, but not for a missed goal. Each job is a process. `update` holds
several copies of eight gradients of GPT-2, which take 4 GB each. Lower `--jobs` if the
GPU's memory runs out.

The tables show all results in `--out`, so `--only` can complete or repeat a
measurement. It writes the page once no job is missing.
"""

import argparse
import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.common.report import ROOT, insert
from benchmarks.performance.gpu import jobs, page, pool

PAGE = ROOT / "benchmarks" / "results" / "gpu.md"
_HAS_GPU = "import jax, torch; jax.devices('gpu'); torch.zeros(1).cuda()"


def run(name: str, small: bool, out: Path) -> bool:
    """Run a job and store its result; return whether it has one."""
    arguments = ["-m", jobs.__name__, name, *["--small"] * small]
    on_cpu = {"JAX_PLATFORMS": "cpu"} if jobs.JOBS[name].on_cpu else {}
    path = out / f"{name}.json"
    if result := pool.result_of(arguments, on_cpu):
        path.write_text(json.dumps(result), "utf-8")
    else:
        path.unlink(missing_ok=True)  # an earlier result must not hide the failure
    print(f"{name}: {'done' if result else 'FAILED'}", file=sys.stderr, flush=True)
    return bool(result)


def stored(out: Path) -> page.Results:
    """Return the results in a directory."""
    paths = {name: out / f"{name}.json" for name in jobs.JOBS}
    return {n: json.loads(p.read_text("utf-8")) for n, p in paths.items() if p.exists()}


def report(results: page.Results, save: bool) -> None:
    """Print the tables, or also write them to the page."""
    for part, lines in page.tables(results):
        print("", f"## {part}", "", *lines, sep="\n")
        if save:
            insert(PAGE, "One GPU", lines, part)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="jobs:\n  " + "\n  ".join(jobs.JOBS),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add(
        "--small", action="store_true", help="run some jobs, and keep the page as it is"
    )
    add("--only", default="", help="run the jobs whose names contain this text")
    add("--jobs", type=int, default=os.cpu_count(), help="processes that run at once")
    add(
        "--kernels", type=int, default=0, help="list so many of a row's slowest kernels"
    )
    add("--out", type=Path, default="results/gpu", help="directory (%(default)s)")
    return parser


def main() -> str | None:
    options = (parser := _parser()).parse_args()
    available = jobs.SMALL if options.small else jobs.JOBS
    if not (names := [name for name in available if options.only in name]):
        parser.error("`--only` is in none of the names " + "; ".join(available))
    if options.jobs < 1 or options.kernels < 0:
        parser.error("`--jobs` must be positive, and `--kernels` must not be negative")
    if options.out.is_file():
        parser.error(f"`--out` must be a directory, but {options.out} is a file")
    probe = f"{_HAS_GPU}; from {pool.__name__} import answer; answer(True)"
    if not (options.small or pool.result_of(["-c", probe], {})):
        parser.error("JAX and PyTorch must both find a GPU; `--small` needs neither")
    out = options.out / "small" if options.small else options.out
    out.mkdir(parents=True, exist_ok=True)
    with ThreadPoolExecutor(options.jobs) as threads:
        list(threads.map(lambda name: run(name, options.small, out), names))
    results = stored(out)
    is_whole = not options.only or results.keys() == jobs.JOBS.keys()
    report(results, save=is_whole and not options.small)
    for row in (row for n in names if n in results for row in results[n]["rows"]):
        for kernel, count, seconds in row.get("kernels", [])[: options.kernels]:
            print(
                f"{row['name']}: {1e3 * seconds:.3f} ms in {count:.0f} × {kernel:.80}"
            )
    faults = [f"{name} has failed" for name in names if name not in results]
    faults += [f"{name} differs from the CPU" for name in page.faults(results)]
    return "\n".join(faults) or None


if __name__ == "__main__":
    sys.exit(main())
