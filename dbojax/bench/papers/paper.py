"""The declaration of a paper: the parts to run, and their reports."""

import dataclasses
import functools
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from dbojax.bench._outcomes import Comparison
from dbojax.bench.experiment import Experiment
from dbojax.bench.registry.methods import METHODS, Method
from dbojax.bench.report import tables
from dbojax.bench.statistics import Claim

# For a first look; for two CPU cores; larger models and runs, for an accelerator.
Size = Literal["short", "default", "full"]


@dataclasses.dataclass(frozen=True)
class Measurement:
    """A part that is no :class:`~dbojax.bench.Experiment`: ``function(**arguments)``.

    It is for what no training run gives, e.g. memory. The arguments and the result must
    be JSON values. It is computed in every call, also when the experiments resume.
    """

    function: Callable[..., Any]
    arguments: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    # Takes the same arguments, and compiles the programs without running them.
    compile: Callable[..., Any] | None = None
    data: str | None = None  # the name or path of a data set that the function loads


class Table(NamedTuple):
    """A table under its own heading."""

    title: str
    caption: str  # the setting, and the copy of the data that was read
    cells: tables.Cells  # the header, then the rows

    @classmethod
    def of(
        cls, comparison: Comparison | Sequence[Comparison], remark: str = ""
    ) -> Table:
        """Return the table of a comparison or of a sweep, with a remark on it."""
        group = [comparison] if isinstance(comparison, Comparison) else comparison
        parts = tables.caption(*group), remark, tables.legend(*group, brief=True)
        return cls(
            group[0].heading, " ".join(filter(None, parts)), tables.cells(*group)
        )

    @classmethod
    def brief(cls, comparison: Comparison, remark: str = "", *columns: str) -> Table:
        """Return the scores, step sizes, notes and these columns, without a legend."""
        header, *rows = tables.cells(comparison)
        names = *header[:2], *columns, "step sizes", tables.NOTES
        kept = [i for i, name in enumerate(header) if name in names]
        cells = [[row[i] for i in kept] for row in (header, *rows)]
        caption = f"{tables.caption(comparison)} {remark}".strip()
        return cls(comparison.heading, caption, cells)


class Difference(NamedTuple):
    """A way in which our setting is not the paper's; it stands below the verdicts."""

    text: str


class Figure(NamedTuple):
    """Panels that are saved as ``<name>.png`` and ``<name>.pdf``."""

    name: str
    caption: str
    panels: Sequence[Callable[[Any], object]]  # each draws on its matplotlib axes


Reported = Claim | Difference | Table | Figure


class Paper(NamedTuple):
    """The experiments of one paper.

    To run your own from the shell, write ``dbojax reproduce file.py:PAPER``.

    A part that is an experiment stores its ``step_sizes`` next to the ``tune``,
    ``search`` and ``grid`` that found them; they are searched again only on request.
    It has no ``center`` and no ``hold_out`` unless it names them.
    ``report`` gets the result of each part by name: a ``Comparison``, a list of them
    for a sweep, or a measurement's JSON value. It yields each :class:`Claim` and
    :class:`Table` of the page.

    A claim is *not reproduced* if a seed of the claimed method diverges or collapses.
    Otherwise it is *inconclusive* if neither method learns, if it holds only against a
    baseline with such a seed, or if a control that should fail does not. The exit
    status of ``dbojax reproduce`` is 0 for any verdict. Finished runs resume, but a
    measurement is computed each time. The ``optional`` parts have no verdict,
    and run only if ``--only`` names them.

    Examples:
        >>> from dbojax.bench import Experiment, papers
        >>> def parts(size):
        ...     return {"main": Experiment(
        ...         task="quadratic", methods=["soba", "ef_soba_plus"], steps=1000,
        ...         step_sizes={"soba": (0.1, 0.1)})}
        >>> def report(results):
        ...     outcomes = results["main"].outcomes
        ...     dense, ours = (each.mean("total_megabytes") for each in outcomes)
        ...     evidence = f"It sends {ours:.2g} MB instead of {dense:.2g}."
        ...     yield papers.Claim("EF-SOBA+ sends less", ours < dense, evidence)
        ...     yield papers.Table.of(results["main"])
        >>> PAPER = Paper("mine", "A quadratic", "Your reference", parts, report)
        >>> [claim.statement for claim in papers.reproduce(PAPER).claims]
        ['EF-SOBA+ sends less']
    """

    name: str  # of the command's argument and of the page
    title: str
    reference: str  # authors, title and arXiv number
    parts: Callable[[Size], Mapping[str, Experiment | Measurement]]
    report: Callable[[Mapping[str, Any]], Iterable[Reported]]
    optional: Collection[str] = ()  # parts without a verdict, which only `--only` runs
    long: Collection[str] = ()  # parts with a verdict, which `--long` adds
    full: str = ""  # what `--full` runs, and what it lacks of the paper's protocol


def over_seeds(*comparisons: Comparison) -> str:
    """Say over how many seeds the scores of a table's rows are averaged."""
    counts = [str(each.experiment.seeds) for each in comparisons]
    if (distinct := set(counts)) == {"1"}:
        return "Scores are those of 1 seed."
    seeds = ", ".join(counts if len(distinct) > 1 else distinct)
    return f"Scores are mean ± standard deviation over {seeds} seeds."


def legend(comparison: Comparison) -> str:
    """Define the columns of brief tables; a page does so once."""
    return f"{over_seeds(comparison)} MB count all links, both ways."


def variant(name: str, label: str | None = None, **keywords: Any) -> Method:
    """Return a method of the benchmark with keywords that its title does not show."""
    method = METHODS[name]
    build = functools.partial(method.build, **keywords)
    return dataclasses.replace(method, label=label or method.label, build=build)


def stored_steps(rows: Mapping[str, Sequence[Any]]) -> dict[str, Sequence[Any]]:
    """Return `step_sizes` from those of x, y and z, and then the rule of the masks."""
    further = "linear_step", "rule"
    return {
        name: (x, y, dict(zip(further, rest, strict=False)))
        for name, (x, y, *rest) in rows.items()
    }
