"""The tables of `benchmarks/results/gpu.md`, from the results of the jobs."""

from collections.abc import Iterator, Mapping
from typing import Any

from benchmarks.common.report import table
from benchmarks.performance.floors.__main__ import TOLERANCE
from benchmarks.performance.gpu import scores
from benchmarks.performance.gpu.jobs import JOBS

Results = Mapping[str, dict[str, Any]]  # by the name of the job


def _rows(results: Results, part: str, on_cpu: bool = False) -> list[dict[str, Any]]:
    own = [n for n, job in JOBS.items() if (job.table, job.on_cpu) == (part, on_cpu)]
    return [row for name in own if name in results for row in results[name]["rows"]]


def _ratio(rival: dict[str, Any] | None) -> str:
    if rival is None:
        return ""
    ratio, goal = f"{rival['ratio']:.2f}", rival["goal"]
    if goal is None:
        return ratio
    return f"{ratio} ≤ {goal}" if rival["ratio"] <= goal else f"**{ratio}** > {goal}"


def _times(rows: list[dict[str, Any]]) -> Iterator[dict[str, str]]:
    rivals = dict.fromkeys(name for row in rows for name in row["rivals"])
    for row in rows:
        cells = {
            "row": row["name"],
            "ms": f"{1e3 * row['seconds']:.3f}",
            "kernels": str(round(sum(count for _, count, _ in row["kernels"])) or ""),
        }
        cells |= {f"÷ {name}": _ratio(row["rivals"].get(name)) for name in rivals}
        if row["error"] is not None:
            cells["error"] = f"{row['error']:.0e}"
        yield cells


def _scores(results: Results) -> Iterator[tuple[dict[str, str], bool]]:
    wanted = {row["name"]: row for row in _rows(results, "scores", on_cpu=True)}
    for row in _rows(results, "scores"):
        if row["name"] in wanted:
            cpu, gap, agrees = scores.compared(row, wanted[row["name"]])
            yield {"row": row["name"], "CPU": cpu, "GPU − CPU": gap}, agrees


def tables(results: Results) -> Iterator[tuple[str, list[str]]]:
    """Yield the name and the lines of each table that has rows."""
    for part in "compressors", "gossip", "steps", "runs", "networks", "scores":
        if part == "scores":
            cells = [cells for cells, _ in _scores(results)]
        else:
            cells = list(_times(_rows(results, part)))
        own = (n for n in results if JOBS[n].table == part and not JOBS[n].on_cpu)
        stamps = {results[name]["stamp"] for name in own}
        # A job without PyTorch has the beginning of another's stamp.
        whole = [a for a in stamps if not any(b.startswith(a) for b in stamps - {a})]
        if cells:
            yield part, [*table(cells), "", *(f"{a}." for a in sorted(whole))]


def faults(results: Results) -> Iterator[str]:
    """Yield the names of the rows whose results differ from a CPU's."""
    yield from (cells["row"] for cells, agrees in _scores(results) if not agrees)
    for row in (row for result in results.values() for row in result["rows"]):
        if row.get("error") is not None and not row["error"] < TOLERANCE:
            yield row["name"]
