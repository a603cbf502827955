"""The runs, time and memory that experiments need, from each row's first steps."""

import time
from collections.abc import Iterable, Iterator, Sequence

import jax
import numpy as np

from dbojax._helpers import _progress, _trees
from dbojax.bench._method import STEPS
from dbojax.bench.comparing import Job, precision
from dbojax.bench.engine import layout, training
from dbojax.bench.report import formats

# Steps × parameters × examples, from which a benchmark takes minutes on a few cores.
_LONG = 1e11
_RETRACING = 0.5  # of a row's first compilation, for the values of a tuned keyword
_REPORT = 10.0  # seconds for the workers' start, the tables and the figures


def is_long(jobs: Sequence[Job]) -> bool:
    """Return whether the sizes of these jobs justify timing them first."""

    def work(job: Job) -> float:
        e, task = job.experiment, job.trainers.problems.instance(0).task
        held = max((np.shape(a)[1:2] for a in jax.tree.leaves(task.batch)), default=())
        examples = e.nodes * (e.batch_size or max(held, default=1))
        steps = sum(row.expected for row in job.rows)
        return steps * examples * _trees.size((task.x0, task.y0))

    return sum(map(work, jobs)) > _LONG


def estimate(tables: Iterable[tuple[str, Iterable[Job]]]) -> Iterator[str]:
    """Time the rows of some named tables; yield a line for each, and the total."""
    yield "Timing the first steps of each method on this machine:"
    total, largest, workers, groups = 0.0, 0, 1, set()
    clocks = time.monotonic(), time.process_time()
    for name, jobs in tables:
        runs, seconds = 0, 0.0
        for job in jobs:
            fit = job.trainers.problems.layout
            # Rows of one group, such as a server's on several graphs, share their runs.
            for entry, row in zip(job.trainers.entries, job.rows, strict=True):
                if row.group in groups:
                    continue
                groups.add(row.group)
                with _progress.status(f"Timing {row.title}"), precision(job.experiment):
                    run, begin = job.trainers.run(*row.example), time.monotonic()
                    needs = max(map(training.bytes_of, row.trainer.executables(run)))
                    setup, each = time.monotonic() - begin, row.trainer.seconds_of(run)
                plan = job.plans[entry.name]
                keywords = {*plan.start, *plan.grid} - {*STEPS}
                total += setup * (1 + _RETRACING * len(keywords))
                runs, seconds = runs + row.runs, seconds + row.runs * each
                largest = max(largest, needs * min(fit.width, job.experiment.seeds))
            workers = max(workers, min(fit.processes, len(groups)))
        total += seconds
        yield f"  {name}: about {runs} runs, {formats.duration(seconds)} of steps"
    # Workers gain only the cores that a single run leaves idle.
    busy = (time.process_time() - clocks[1]) / max(time.monotonic() - clocks[0], 1e-6)
    speedup = min(workers, layout.cores() / max(1, busy))
    duration = formats.duration(total / max(1, speedup) + _REPORT)
    processes = workers + (workers > 1)  # with the one that starts them
    memory = processes * layout.WORKER_BYTES + workers * largest
    yield from formats.paragraph(
        f"Estimated cost: roughly {duration} and {memory / 2**30:.1f} GiB, from "
        f"scratch, with compilation, on {workers} worker{'s' * (workers > 1)}."
    ).splitlines()
