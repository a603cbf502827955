"""Read a file for each site. Processes exchange names and counts, but no texts."""

import contextlib
import hashlib
import json
import re
import sys
import warnings
from collections import Counter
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


class Layout(NamedTuple):
    """The names of `COLUMNS` in the files, and the seed for a file without parts."""

    text_column: str = "text"
    label_column: str = "label"
    part_column: str = "part"
    source_column: str = "source"
    seed: int = 0


USUAL = Layout()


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
    paths = [a for a in paths if not a.is_dir()]
    return [a for a in paths if NUMBERED.fullmatch(a.name)] or paths


def name_others(directory: Path) -> None:
    """Name all that `files` leaves out, except for the results of train.py."""
    for path in sorted(set(directory.glob("*")) - set(files(directory))):
        if path.is_dir():
            if any(path.glob("checkpoints*")):
                continue
            cause = "it is a directory"
        elif path.name[0] in ".~":
            cause = "it is hidden or temporary"
        elif path.suffix.lower() in SUFFIXES:
            cause = "beside files like site0.json, no others count"
        else:
            cause = f"a site's file is not packed, and ends in {', '.join(SUFFIXES)}"
        print(f"{path} is left out: {cause}.", file=sys.stderr)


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


def read(
    file: Path, encoding: str | None = None, layout: Layout = USUAL
) -> Iterator[Row]:
    """Yield the rows of one site."""
    if is_of_split(file):
        content = json.loads(file.read_bytes())
        for part in PARTS:
            for text, label, *source in zip(*content[part], strict=True):
                yield Row(text, _name(label), part, "".join(map(_name, source)))
        return
    names = [_name(name).lower() for name in layout[:4]]
    # With `--label-column source`, that column is not also the source.
    given = [name for name, usual in zip(names, COLUMNS, strict=True) if name != usual]
    if len(set(given)) < len(given) or names[0] == names[1]:
        raise ValueError(f"The flags name one column twice: {names}.")
    records = _records.read(file, names, encoding)
    found = {_name(column).lower(): column for column in records.columns}
    columns = {
        usual: found[name]
        for usual, name in zip(COLUMNS, names, strict=True)
        if name in found and not (name == usual and name in given)
    }
    for usual, name in zip(COLUMNS, names, strict=True):
        if usual not in columns and (usual in COLUMNS[:2] or name != usual):
            raise ValueError(
                f"{file} needs the column {name!r}, or `--{usual}-column`; it has "
                f"{[column[:30] for column in records.columns[:10]]}."
            )
    rows = []
    for number, cells in records.rows:
        text, *others = (cells.get(columns.get(name)) for name in COLUMNS)
        label, part, source = map(_name, others)
        where = f"{file}, {records.unit} {number}"
        part = part.lower() if "part" in columns else "train"
        if not (label or part == "test") or isinstance(others[0], list | dict):
            raise ValueError(f"{where} needs one label.")
        if text is None or isinstance(text, list | dict):
            raise ValueError(f"{where} needs one text.")
        if part not in PARTS:
            raise ValueError(f"{where} has the part {part[:30]!r}, not one of {PARTS}.")
        source = (source or _name(file.stem)) * (part == "train")
        rows.append(Row(" ".join(str(text).split()), label, part, source))
    if rows and "part" not in columns:
        rows = _split(rows, layout.seed)
        sizes = ", ".join(f"{sum(a.part == b for a in rows)} {b}" for b in PARTS)
        print(
            f"{file} has no `part`, and is split at random: {sizes}.", file=sys.stderr
        )
    yield from rows


def _split(rows: list[Row], seed: int) -> list[Row]:
    """Make a tenth of each label trusted, a tenth test; equal texts share a part."""
    labels = {row.text: row.label for row in sorted(rows)}

    def rank(text: str) -> tuple[str, bytes]:
        return labels[text], hashlib.sha256(json.dumps([seed, text]).encode()).digest()

    parts, seen = {}, Counter()
    for text in sorted(labels, key=rank):  # a label's first text is for training
        parts[text] = {1: "trusted", 5: "test"}.get(seen[labels[text]] % 10, "train")
        seen[labels[text]] += 1
    return [
        Row(a.text, a.label, parts[a.text], a.source * (parts[a.text] == "train"))
        for a in rows
    ]


def _scorable(file: Path, rows: list[Row], learned: set[str]) -> list[Row]:
    """Leave out the test texts whose labels cannot be learned, such as a hidden -1."""
    others = Counter(row.label for row in rows if row.label not in learned)
    if not others or (is_of_split(file) and all(map(str.isdigit, others))):
        return rows
    print(
        f"{file}: {others.total()} test texts are left out, as no site has a trusted "
        f"or training text with their labels {_in_order(others)[:20]}.",
        file=sys.stderr,
    )
    return [row for row in rows if row.label in learned]


def _summary(file: Path, rows: list[Row]) -> dict[str, Any]:
    """Return all that the other processes learn about a site."""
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
    directory: Path,
    tokens: Callable[[list[str]], np.ndarray],
    encoding: str | None,
    layout: Layout = USUAL,
) -> Sites:
    """Read this process's sites, which it gets in the order of the files' names."""
    name_others(directory)
    listed = gather([file.name for file in files(directory)])
    paths = [directory / name for name in _in_order(a for own in listed for a in own)]
    if (n := len(paths)) % jax.process_count():
        raise ValueError(
            f"{jax.process_count()} processes cannot share {n} sites evenly."
        )
    mesh = dbo.mesh(n)
    here = dbo.unload(dbo.load(np.int32, n, mesh))
    rows = {i: list(read(paths[i], encoding, layout)) for i in here}
    for i in rows:
        if not any(row.text for row in rows[i]):
            raise ValueError(f"{paths[i]} holds no text.")
    learned = {a.label for own in rows.values() for a in own if a.part != "test"}
    learned = set().union(*gather(sorted(learned)))
    rows = {i: _scorable(paths[i], rows[i], learned) for i in rows}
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
