"""The command ``dbojax bench``: flags from the fields of `Experiment`."""

import argparse
import dataclasses
import gc
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax

from dbojax import data
from dbojax._helpers import _check, _progress
from dbojax._helpers._text import for_terminal
from dbojax.bench import _names, _systems, presets, report, running
from dbojax.bench.engine.compilation_cache import cache_compilations
from dbojax.bench.experiment import Experiment, options
from dbojax.bench.experiment_files import read
from dbojax.bench.registry import components, tasks
from dbojax.bench.registry.methods import METHODS
from dbojax.bench.report import formats
from dbojax.bench.sources import command as sources_command
from dbojax.distributed._ray_tasks import spare_accelerators

DESCRIPTION = (
    "Compare methods at equal tuning, and write tables, figures and a report. Without "
    "a file or a flag that describes a problem, compare each of the five systems with "
    "its baseline on digits; --systems does so on your --data. A killed run resumes "
    "when it is started again."
)
# These flags keep the default benchmark; any other describes a single experiment.
_BUDGET = {"steps", "evaluations", "seeds", "tune", "controls", "jobs", "search"}
_BUDGET |= {"seed_offset", "budget", "shard_nodes"}
_SYSTEMS = """\
the five systems (as published; our "+" form; usual baselines):
  C²DFB    c2dfb; c2dfb_plus; c2dfb+none, ma_dsbo, mdbo
  SOBA     c_soba, cm_soba, ef_soba; ef_soba_plus; soba
  RABO     rabo, rafbo; rafbo_plus_both; rabo_full, rafbo_full
  (FG)²U   fg2u; fg2u_plus_both; unrolled, truncated, hessian_free
  CD-Adam  cd_adam; cd_adam_plus; amsgrad, ef_amsgrad, one_bit_adam
"""
_LISTS = {
    "sweep": "compare at each value of an option or a keyword, e.g. graph=ring,torus",
    "grid": "tune a keyword over these values, e.g. lower_step=0.1,0.3",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags."""
    add = parser.add_argument
    add("file", nargs="?", type=Path, help="experiments in TOML; flags override it")
    add("--list", action="store_true", help="list the names of all components")
    add(
        "--systems",
        action="store_true",
        help='compare the five "+" forms with their tuned dense baselines on --data',
    )
    add(
        "--out", type=Path, default=Path("results/bench"), help="(default: %(default)s)"
    )
    add("--fresh", action="store_true", help="compute finished runs again")
    add(
        "--dry-run",
        action="store_true",
        help="time a few steps of each method, print the runs, minutes and memory that "
        "this machine needs, and write nothing",
    )
    add("--executor", choices=["ray"], help="run on the Ray cluster of RAY_ADDRESS")
    add(
        "--link",
        metavar="BANDWIDTH,LATENCY[,each]",
        help="estimate the seconds on a link that all nodes share, e.g. 10mbit,20ms; "
        "each round pays this one-way latency twice, and an exchange with a server "
        "has two rounds; "
        "with `each`, every node has such a link and a computer of its own, and "
        "the busiest link counts",
    )
    for field in options():
        kind, default = field.metadata["kind"], field.default
        shown = ",".join(map(str, default)) if isinstance(default, tuple) else default
        metavar = "|".join(kind) if isinstance(kind, tuple) else None
        value: dict[str, Any] = {"type": _parser_of(kind), "metavar": metavar}
        value = {"action": "store_true"} if kind is bool else value
        add(
            f"--{field.name.replace('_', '-')}",
            **value,
            default=argparse.SUPPRESS,
            help=field.metadata["help"] + (f" (default: {shown})" if shown else ""),
        )
    for name, description in _LISTS.items():
        add(
            f"--{name}",
            action="append",
            metavar="NAME=A,B",
            help=f"{description}; repeat it for more names",
        )
    sources_command.add_arguments(parser)


def _parser_of(kind: Any) -> Callable[[str], Any]:
    def comma_separated(text: str) -> list[Any]:
        return [kind[0](item.strip()) for item in text.split(",") if item.strip()]

    if isinstance(kind, list):
        return comma_separated
    return str if isinstance(kind, tuple) else kind


def _lists(flag: str, texts: list[str]) -> dict[str, list[Any]]:
    """Read the values of ``--sweep`` or ``--grid``."""
    kinds, found = {f.name: f.metadata["kind"] for f in options()}, {}
    for text in texts:
        name, _, values = text.partition("=")
        name = name.strip().replace("-", "_")
        _check.that(values, f"Write `--{flag} NAME=A,B`, got {text!r}.")
        _check.that(name not in found, f"`--{flag}` names `{name}` twice.")
        parse = str if kinds.get(name) is str else _names.value_of
        found[name] = _parser_of([parse])(values)
    return found


def experiments_of(flags: argparse.Namespace) -> list[Experiment]:
    """Return the experiments that a command line describes."""
    given = {f.name: getattr(flags, f.name) for f in options() if f.name in flags}
    given |= {k: _lists(k, texts) for k in _LISTS if (texts := getattr(flags, k))}
    for name in given.keys() & given.get("sweep", {}).keys():
        raise ValueError(f"`{name}` is both given and swept. Leave out one.")
    if "steps" in given:
        _check.that("budget" not in given, "Give `--steps` or `--budget`, not both.")
        given["budget"] = None  # that of a file
    if flags.systems:
        _check.that(
            flags.file is None, "`--systems` takes no file. Write `--data FILE`."
        )
        return _systems.selected(**given)
    if flags.file is not None:
        experiments = read(flags.file)
    elif given.keys() <= _BUDGET:
        experiments = presets.SYSTEMS
    else:
        family = tasks.TASKS.get(given.get("task", "").partition(":")[0])
        experiments = [Experiment(**family.flags) if family else Experiment()]
    return [dataclasses.replace(each, **given) for each in experiments]


def main(flags: argparse.Namespace) -> int:
    """Run the command, and return its exit status."""
    if flags.list:
        print(*map(for_terminal, _listed().splitlines()), sep="\n")
        return 0
    cache_compilations()
    gc.set_threshold(100_000)  # tracing makes many objects; this saves a tenth of it
    if sources_command.is_requested(flags):
        _check.that(not flags.systems, "`--systems` does not apply to this task.")
        _check.that(flags.link is None, "`--link` does not apply to this task.")
        _check.that(not flags.dry_run, "`--dry-run` does not apply to this task.")
        return sources_command.main(flags)
    message = "`--dry-run` times this machine. Leave out `--executor`."
    _check.that(not (flags.dry_run and flags.executor), message)
    if flags.executor == "ray":
        spare_accelerators(for_good=True)
    with _progress.status("Reading the data", flags.systems):
        experiments = experiments_of(flags)
    left_out = _systems.left_out(experiments) if flags.systems else []
    for sentence in left_out:
        print(formats.paragraph(sentence), flush=True)
    if flags.executor is None:
        print(
            f"Devices: {jax.device_count()} × {jax.devices()[0].device_kind}.",
            flush=True,
        )
    results = running.compare(
        experiments,
        out=flags.out,
        resume=not flags.fresh,
        progress=True,
        executor=flags.executor,
        with_reference=True,
        link=flags.link,
        estimates=flags.systems or None,
        dry_run=flags.dry_run,
    )
    if flags.dry_run:
        return 0
    files = ", ".join(n for n in report.FILES if (flags.out.expanduser() / n).exists())
    print(report.as_text(results, [*left_out, f"In {flags.out}: {files}"]))
    return 0


def _listed() -> str:
    def forms(known: dict[str, Any], given: int = 0) -> list[str]:
        return [components.usage(name, make, given) for name, make in known.items()]

    def methods(network: str, bilevel: bool = True) -> list[str]:
        return [
            name + (f" ({m.compressor})" if m.compressor else "")
            for name, m in METHODS.items()
            if (m.network, m.bilevel) == (network, bilevel)
        ]

    groups = {
        "tasks": [*tasks.TASKS, sources_command.NAME],
        "data sets": data.names(),
        "models": forms(tasks.MODELS, 1),
        "methods over a graph (default compressor)": methods("graph"),
        "methods with a server": methods("server"),
        "federated methods": methods("clients"),
        "single-level methods": methods("server", bilevel=False),
        "single-level methods over a graph": methods("graph", bilevel=False),
        "compressors": forms(components.COMPRESSORS),
        "graphs": forms(components.GRAPHS, 1),
        "partitions": [
            *forms(components.PARTITIONS),
            "column:NAME",
            "directory",
            "qid",
        ],
        "keywords": ["name:keyword=value; an unknown keyword lists those that exist"],
        "your own": ["file.py:name in place of any name; for data, a path"],
    }
    indent = {"initial_indent": "  ", "subsequent_indent": "  "}
    return _SYSTEMS + "\n".join(
        f"{title}:\n{textwrap.fill(', '.join(names), 88, **indent)}"  # type: ignore
        for title, names in groups.items()
    )
