"""Lower the programs of `bench` and `reproduce` for GPUs and TPUs, without either.

    python -m benchmarks.performance.accelerator_lowering [short] [default] [full]

Without a size of the papers, only the ten forms in the default benchmark are lowered.
Lowering accepts operations that the compilers refuse, so their text is searched for
those. Random data stand in for the papers' sets. Programs that differ only in sizes,
partitions and numbers of steps are lowered once.
"""

import functools
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest import mock

import jax
import numpy as np
import scipy.sparse

import dbojax as dbo
from dbojax.bench import Experiment, comparing, papers, sweeps
from dbojax.bench.registry.entries import Entry, entries_of
from dbojax.bench.registry.trainers import Trainers
from dbojax.data import catalog
from dbojax.data.formats import Labeled

FORMS = {"c2dfb", "ef_soba", "rabo", "fg2u", "cd_adam"}
FORMS |= {"c2dfb_plus", "ef_soba_plus", "cd_adam_plus"}
FORMS |= {"rafbo_plus_both", "fg2u_plus_both"}
_OF_CPUS = {"a routine of CPUs": r"custom_call @(lapack|ducc|cpu)_"}
REFUSED = {
    "cuda": _OF_CPUS | {"a convolution of integers": r"convolution.*x[su]?i\d+>$"},
    "tpu": _OF_CPUS
    | {
        "complex128": r"complex<f64>",
        "a factorization in float64": r"custom_call @(LuDecomposition|Qr|Eigh).*f64>",
        "a bitcast of 64 bits": r"bitcast_convert.*[fi]64>",
    },
}


def refused(text: str, platform: str) -> list[str]:
    """Return what a platform's compiler would refuse in the text of a program."""
    patterns = REFUSED[platform].items()
    return [name for name, pattern in patterns if re.search(pattern, text, re.M)]


def refusals(lower: Callable[[Sequence[str]], list[jax.stages.Lowered]]) -> list[str]:
    """Return what each platform refuses in the programs that `lower` returns."""
    # One lowering holds the code of all platforms. Only a suspect needs its own.
    joint = "\n".join(program.as_text() for program in lower(tuple(REFUSED)))
    return [
        f"{platform} refuses {name}"
        for platform in REFUSED
        if refused(joint, platform)
        for program in lower((platform,))
        for name in refused(program.as_text(), platform)
    ]


def stand_in(name: str) -> tuple[str, list[Labeled]]:
    """Return a few random examples of the kind that a named set has."""
    rng = np.random.default_rng(0)
    classes = {"omniglot": 240, "20newsgroups": 20}.get(name, 10)
    if name == "20newsgroups":
        inputs = scipy.sparse.random(2400, 2000, 0.005, "csr", np.float32, rng)
    elif name in ("mnist", "fashion_mnist", "omniglot", "cifar10"):
        shape = (32, 32, 3) if name == "cifar10" else (28, 28, 1)
        inputs = rng.integers(256, size=(2400, *shape), dtype=np.uint8)
    else:
        inputs, classes = scipy.sparse.random(2400, 60, 0.3, "csr", np.float32, rng), 2
    part = Labeled(inputs, np.arange(2400) % classes)
    return name, [part] if classes in (2, 240) else [part, part]


def experiments(sizes: Sequence[Any]) -> Iterator[Experiment]:
    """Yield each point of the default benchmark, and of the papers in these sizes."""
    listed = [*dbo.bench.SYSTEMS]
    for size in sizes:
        for paper in papers.PAPERS.values():
            listed += [
                p for p in paper.parts(size).values() if isinstance(p, Experiment)
            ]
    for experiment in listed:
        yield from (point for _, point in sweeps.expanded(experiment))


def kind(point: Experiment, entry: Entry) -> tuple:
    """Return what tells programs apart, but for their numbers."""
    names = point.task, point.model or "mlp", point.graph, entry.compression
    plain = (re.sub(r"[:=][\d.]+|:\w+=\w+", "", str(name)) for name in names)
    return *plain, entry.method.label, *sorted(entry.keywords), point.batch_size is None


def main(sizes: Sequence[str]) -> int:
    """Print each program with what is refused in it; return the exit status."""
    seen, faults = set(), 0
    for point in experiments(sizes):
        table = functools.cache(functools.partial(Trainers, point))
        for entry in entries_of(point):
            is_wanted = (sizes or entry.name in FORMS) and not entry.control
            if not is_wanted or kind(point, entry) in seen:
                continue
            seen.add(kind(point, entry))
            with comparing.precision(point):
                runs = [table().run(0, entry.keywords)]
                found = refusals(functools.partial(table()[entry].lower, runs))
            print(
                f"{point.task}, {entry.label}: {'; '.join(found) or 'ok'}", flush=True
            )
            faults += bool(found)
    print(f"{len(seen)} methods, of which {faults} would be refused.")
    return bool(faults)


if __name__ == "__main__":
    names = catalog.NAMED.keys() - {"digits"}
    with mock.patch.dict(
        catalog.NAMED, {n: functools.partial(stand_in, n) for n in names}
    ):
        sys.exit(main(sys.argv[1:]))
