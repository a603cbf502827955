"""Time a GPU beside PyTorch, and check its results against a CPU's.

    python -m benchmarks.performance.gpu           # writes benchmarks/results/gpu.md
    python -m benchmarks.performance.gpu --small   # tiny sizes, which a CPU can run
    python -m benchmarks.performance.gpu --only "step 4" --kernels 10

It needs the extra `bench`, and PyTorch for the same GPU. It fails if a result differs
from the CPU's, but not for a missed goal. Each job is a process, which takes about 3 GB
of the host's memory and up to 5 GB of the GPU's; `update` takes 40 GB.

`--out` keeps the result of each job, and the tables show all results in it. So `--only`
can complete or repeat a measurement. It writes the page once no job is missing.
"""

import argparse
import json
import os
import re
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
    path.unlink(missing_ok=True)
    if result := pool.result_of(arguments, on_cpu):
        path.write_text(json.dumps(result), "utf-8")
    print(f"{name}: {'done' if result else 'FAILED'}", file=sys.stderr, flush=True)
    return bool(result)


def stored(out: Path) -> page.Results:
    """Return the results in a directory."""
    paths = {name: out / f"{name}.json" for name in jobs.JOBS}
    return {n: json.loads(p.read_text("utf-8")) for n, p in paths.items() if p.exists()}


def report(results: page.Results, save: bool) -> None:
    """Print the tables, or also write them to the page."""
    for part, lines in page.tables(results):
        print("", *lines, sep="\n")
        if save:
            insert(PAGE, "One GPU", lines, part)


def main() -> str | None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--small", action="store_true", help="a few tiny rows; no page")
    parser.add_argument("--only", default="", help="regular expression for job names")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="at once")
    parser.add_argument("--kernels", type=int, default=0, help="list the slowest ones")
    parser.add_argument("--out", type=Path, default=Path("results/gpu"))
    options = parser.parse_args()
    available = jobs.SMALL if options.small else jobs.JOBS
    if not (names := [name for name in available if re.search(options.only, name)]):
        parser.error(f"`--only` matches none of the jobs: {', '.join(available)}")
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
