"""Experiments as TOML files."""

import dataclasses
import difflib
import os
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from dbojax._helpers import _check
from dbojax.bench import _earlier
from dbojax.bench.experiment import Experiment

# What `record` holds. Any other key there is a line that was meant for the experiment.
_RECORDED = {"dbojax", "jax", "jaxlib", "optax", "flax", "numpy", "python"}
_RECORDED |= {"devices", "cores", "precision"}


def read(path: str | os.PathLike) -> list[Experiment]:
    """Read the experiments of a TOML file, whose keys are fields of `Experiment`.

    Each table ``[[experiment]]`` is one experiment, and keys above them apply to all.
    """
    common = _parsed(path)
    known = [field.name for field in dataclasses.fields(Experiment)]
    record = common.pop("record", {})  # versions and devices of an earlier run
    common = _earlier.defaults(record) | common
    for key in record:
        _check.that(
            key in _RECORDED or not difflib.get_close_matches(key, known, cutoff=0.8),
            f"{path} has the key {key!r} below [record], where it has no effect. Move "
            "it above the first table.",
        )
    tables = common.pop("experiment", [{}])
    tables = tables if isinstance(tables, list) else [tables]
    experiments = []
    for table in tables:
        fields = {k.replace("-", "_"): v for k, v in (common | table).items()}
        for key in fields.keys() - known:
            close = difflib.get_close_matches(key, known) or known
            raise ValueError(f"{path} has the unknown key {key!r}. Try {close}.")
        experiments.append(Experiment(**fields))
    return experiments


def _parsed(path: str | os.PathLike) -> dict[str, Any]:
    try:
        return tomllib.loads(Path(path).read_text("utf-8-sig"))
    except ValueError as error:
        raise ValueError(f"{path} is not TOML in UTF-8: {error}") from None


def swept_in(path: str | os.PathLike) -> list[str]:
    """Return the swept names of a file that `dumps` wrote."""
    common = _parsed(path)
    tables = common.get("experiment", [common])
    names = (name.replace("-", "_") for own in tables for name in own.get("sweep", ()))
    return list(dict.fromkeys(names))


def dumps(
    experiments: Sequence[Experiment],
    record: Mapping[str, Any],
    comments: Sequence[Sequence[str]] = (),
) -> str:
    """Return the TOML text that `read` reads, with a record of the environment.

    Mappings become dotted keys. A table would swallow a line that is added at the end.
    ``comments`` has lines for each experiment.
    """
    heading = "\n[[experiment]]\n" if len(experiments) > 1 else "\n"
    lines = [*_lines({"record": record})]
    for each, own in zip(experiments, comments or [()] * len(experiments), strict=True):
        lines += heading, *dict.fromkeys(f"# {line}\n" for line in own)
        lines += _lines(each.as_dict())
    return "".join(lines)


def _lines(table: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    dumps = _check.require("tomli_w", "Saving an experiment", "bench").dumps
    for key, value in table.items():
        if isinstance(value, Mapping):
            quoted = dumps({key: 0}).removesuffix(" = 0\n")
            yield from _lines(value, f"{prefix}{quoted}.")
        elif isinstance(value, list | tuple):  # TOML has no None
            yield prefix + dumps({key: ["none" if v is None else v for v in value]})
        elif value is not None:
            yield prefix + dumps({key: value})
