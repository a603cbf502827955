"""Our own claims, about the "+" forms of the five systems."""

from collections.abc import Iterator, Mapping
from typing import Any

from dbojax.bench.experiment import Experiment
from dbojax.bench.papers.paper import Claim, Figure, Measurement, Paper, Size, Table
from dbojax.bench.papers.plus import cd_adam, fg2u, rafbo, untuned

__all__ = ["PAPER"]

_MODULES = untuned, cd_adam, fg2u, rafbo


def _parts(size: Size) -> dict[str, Experiment | Measurement]:
    return {name: p for each in _MODULES for name, p in each.parts(size).items()}


def _report(results: Mapping[str, Any]) -> Iterator[Claim | Table | Figure]:
    for each in _MODULES:
        yield from each.report(results)


PAPER = Paper(
    "plus",
    'The "+" forms',
    "These forms and claims are ours, not the papers'. Bytes count all links, both "
    "ways",
    _parts,
    _report,
    full="The full size is the default one.",
)
