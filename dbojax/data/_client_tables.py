"""Read a directory of tables as one training table and one test table."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path, PurePosixPath

from dbojax._helpers import _check
from dbojax.data import _directories, _spellings, _table_paths, table_files
from dbojax.data._cells import clean
from dbojax.data._contents import listed
from dbojax.data._directories import TEST, TRAIN, VALIDATION
from dbojax.data._table_paths import Places, Stems
from dbojax.data.table_files import Table

SUFFIXES = ".csv", ".tsv", ".tab", ".parquet", ".pq", ".xlsx", ".xls"
# The end of a_train_val, and the codec of a.snappy.parquet.
_SILENT = re.compile(r"(?i)(?<=train)[\W_]?val$|\.(snappy|zstd|gz(ip)?)$")
# Hive and Spark keep the output of unfinished jobs in _temporary.
_NO_TABLES = {"readme.txt", "license.txt", "_temporary"}
_TITLES = {
    TRAIN: "Training data",
    VALIDATION: "Validation data, which join the training rows",
    TEST: "Test data",
}


def read(
    path: Path,
    label: str,
    ignore: Sequence[str],
    column: str,
    others: Collection[Path],
    encoding: str | None,
) -> tuple[list[Table], list[str]]:
    """Join the training tables and any test tables, without the files ``others``.

    ``column`` holds the clients; `table_files.CLIENT` takes them from the paths. The
    second result is ``ignore`` without the columns that the join has dropped.
    """
    with _directories.files(path) as files:
        excluded = {other.resolve() for other in others}
        names = [name for name in files if (path / name).resolve() not in excluded]
    stems = _stems(names)
    _check.that(stems, f"{path} has no tables. Leave out `label` for images.")
    notes = _directories.skipped(names - stems.keys(), "that are no data tables")
    places = _table_paths.places(stems, column != table_files.CLIENT, notes)
    has_training = any(place.part != TEST for place in places.values())
    _check.that(has_training, f"{path} has only test tables.")
    tables = [table_files.read(path / file, label, encoding) for file in places]
    tables, parts = _spellings.of_clients(tables, [*ignore, column], notes), {False: []}
    for table, (part, client) in zip(tables, places.values(), strict=True):
        parts.setdefault(part == TEST, []).append((table, client))
    train, *test = (table_files.joined(path, part, ignore) for part in parts.values())
    dropped = {name.casefold() for table in tables for name in table.columns}
    dropped -= {name.casefold() for name in train.columns}
    train = train._replace(notes=(*_described(places), *notes, *train.notes))
    return [train, *test], [n for n in ignore if clean(n).casefold() not in dropped]


def _stems(names: Collection[PurePosixPath]) -> Stems:
    """Find the tables. Suffixes that other files have, too, are a last resort."""
    names = [n for n in names if _NO_TABLES.isdisjoint(map(str.lower, n.parts))]
    for suffixes in SUFFIXES, [".data"], [".dat"], [".txt"]:
        form = re.compile(rf"(?is)(.+)({'|'.join(map(re.escape, suffixes))})(\..*)?")
        found = ((name, form.fullmatch(name.name)) for name in names)
        if stems := {name: (*name.parts[:-1], m[1]) for name, m in found if m}:
            return {n: [_SILENT.sub("", a) for a in stems[n]] for n in stems}
    return {}


def _described(places: Places) -> Iterator[str]:
    """Yield a sentence for each part, with the first files of its first clients."""
    files = defaultdict(lambda: defaultdict(list))
    for file, (part, client) in places.items():
        files[part or TRAIN][client or "all clients"].append(file)
    for part in sorted(files):
        each = (f"{client} ({listed(own, 3)})" for client, own in files[part].items())
        yield f"{_TITLES[part]}: {listed(each, 4)}."
