"""Read a file for each site. Processes exchange names and counts, but no texts."""

import contextlib
import hashlib
import json
import re
import warnings
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np

import dbojax as dbo
from dbojax.data import _cells, _records
from dbojax.nodes._sites import gather

PARTS = "trusted", "train", "test"
COLUMNS = "text", "label", "part", "source"
SUFFIXES = ".csv", ".tsv", ".jsonl", ".ndjson", ".json", ".parquet"
NUMBERED = re.compile(r"site\d+\.json")
GROUPS, SOURCES = 20, 40  # the numbers that the files of split.py may hold


class Row(NamedTuple):
    """A text; only those of the part "train" have a source."""

    text: str
    label: str
    part: str
    source: str


class Sites(NamedTuple):
    """The data of all sites, of which a process holds its own."""

    mesh: jax.sharding.Mesh
    count: int
    labels: list[str]
    sources: list[str]
    parts: dict[str, dbo.Shard]  # of tokens, labels and sources; no part is empty
    digest: str  # of all rows; empty for the files of split.py


def files(directory: Path) -> list[Path]:
    """Return the sites' files. Beside site0.json and so on, no others count."""
    paths = [a for a in directory.glob("[!.~]*") if a.suffix.lower() in SUFFIXES]
    return [a for a in paths if NUMBERED.fullmatch(a.name)] or paths


def is_of_split(file: Path) -> bool:
    """Return whether a file has the lists of columns that split.py writes."""
    if NUMBERED.fullmatch(file.name):
        with contextlib.suppress(ValueError):
            content = json.loads(file.read_bytes())
            return isinstance(content, dict) and content.keys() >= set(PARTS)
    return False


def _name(cell: Any) -> str:
    """Return a cell as a name, which is the same for 1, 1.0 and " 1"."""
    text = "" if cell is None or cell != cell else _cells.clean(str(cell))
    if text.lower() in ("true", "false"):
        return text.lower()
    return re.sub(r"^\+?(-?\d+)(\.0)?$", r"\1", text)


def _in_order(names: Iterable[str]) -> list[str]:
    """Sort distinct names, and the numbers in them by their values."""
    return sorted(
        set(names), key=lambda a: (re.sub(r"\d+", lambda m: m[0].zfill(20), a), a)
    )


def read(file: Path, encoding: str | None = None) -> Iterator[Row]:
    """Yield the rows of one site."""
    if is_of_split(file):
        content = json.loads(file.read_bytes())
        for part in PARTS:
            for text, label, *source in zip(*content[part], strict=True):
                yield Row(text, _name(label), part, "".join(map(_name, source)))
        return
    records = _records.read(file, COLUMNS, encoding)
    columns = {_name(column).lower(): column for column in records.columns}
    if not columns.keys() >= set(COLUMNS[:3]):
        found = [column[:30] for column in records.columns[:10]]
        raise ValueError(
            f"{file} needs the columns text, label and part; it has {found}."
        )
    for number, cells in records.rows:
        text, *others = (cells.get(columns.get(name)) for name in COLUMNS)
        label, part, source = map(_name, others)
        where = f"{file}, {records.unit} {number}"
        if not label or isinstance(others[0], list | dict):
            raise ValueError(f"{where} needs one label.")
        if text is None or isinstance(text, list | dict):
            raise ValueError(f"{where} needs one text.")
        if (part := part.lower()) not in PARTS:
            raise ValueError(f"{where} has the part {part[:30]!r}, not one of {PARTS}.")
        source = (source or _name(file.stem)) * (part == "train")
        yield Row(" ".join(str(text).split()), label, part, source)


def _summary(file: Path, rows: list[Row]) -> dict[str, Any]:
    """Return all that the other processes learn about a site."""
    if not any(row.text for row in rows):
        raise ValueError(f"{file} holds no text.")
    digest = hashlib.sha256(json.dumps(rows).encode()).hexdigest()
    return {
        "labels": sorted({row.label for row in rows}),
        "sources": sorted({row.source for row in rows} - {""}),
        "digest": "" if is_of_split(file) else digest,
        **{part: sum(row.part == part for row in rows) for part in PARTS},
    }


def _names(summaries: list[dict], kind: str, usual: int) -> list[str]:
    """Return the labels or the sources; those of split.py keep their numbers."""
    names = _in_order(name for own in summaries for name in own[kind])
    numbers = list(map(str, range(usual)))
    is_numbered = {*names} <= {*numbers} and not any(own["digest"] for own in summaries)
    return numbers if is_numbered else names


def load(
    directory: Path, tokens: Callable[[list[str]], np.ndarray], encoding: str | None
) -> Sites:
    """Read this process's sites, which it gets in the order of the files' names."""
    listed = gather([file.name for file in files(directory)])
    paths = [directory / name for name in _in_order(a for own in listed for a in own)]
    if (n := len(paths)) % jax.process_count():
        raise ValueError(
            f"{jax.process_count()} processes cannot share {n} sites evenly."
        )
    mesh, rows = dbo.mesh(n), {}
    for block in dbo.load(np.int32, n, mesh).addressable_shards:
        rows |= {i: list(read(paths[i], encoding)) for i in block.data.tolist()}
    own = {str(i): _summary(paths[i], rows[i]) for i in rows}
    known = {int(i): told for each in gather(own) for i, told in each.items()}
    summaries = [known[i] for i in range(n)]
    labels, sources = (
        _names(summaries, "labels", GROUPS),
        _names(summaries, "sources", SOURCES),
    )
    sizes = {part: [told[part] for told in summaries] for part in PARTS}
    for part in "trusted", "train":
        if not any(sizes[part]):
            raise ValueError(f"No site has a text whose `part` is {part}.")
    if len(labels) < 2:
        raise ValueError(f"The sites need at least two labels, and have only {labels}.")
    if len({label.casefold().rstrip(".") for label in labels}) < len(labels):
        message = (
            "Some labels differ only in case or a period, and are separate classes"
        )
        warnings.warn(f"{message}: {labels[:50]}.", stacklevel=2)
    codes = [{name: i for i, name in enumerate(names)} for names in (labels, sources)]

    def shard(part: str, site: int) -> dbo.Shard:
        real, longest = (
            [row for row in rows[site] if row.part == part],
            max(sizes[part]),
        )
        padded = real + [Row("", labels[0], part, "")] * (longest - len(real))
        numbers = np.int32(
            [(codes[0][a.label], codes[1].get(a.source, 0)) for a in padded]
        )
        weight = n * len(real) / sum(sizes[part])  # all texts count the same
        mask = np.float32(weight * (np.arange(longest) < len(real)))
        return dbo.Shard((tokens([row.text for row in padded]), *numbers.T), mask)

    parts = {
        part: dbo.load(lambda site, part=part: shard(part, site), n, mesh)
        for part in PARTS
        if any(sizes[part])
    }
    digests = "".join(told["digest"] for told in summaries)
    digest = digests and hashlib.sha256(digests.encode()).hexdigest()[:12]
    return Sites(mesh, n, labels, sources, parts, digest)
