"""Read a directory of clients' tables, whose paths give the clients and the parts."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path, PurePosixPath

from dbojax._helpers import _check
from dbojax.data import _directories, _spellings, table_files
from dbojax.data._contents import listed
from dbojax.data._directories import PARTS, TEST, TRAIN, VALIDATION, part_of
from dbojax.data.table_files import Table

SUFFIXES = ".csv", ".tsv", ".tab", ".parquet", ".pq", ".xlsx", ".xls"
# A word ends at a separator, a digit, or a capital as in siteATrain.
_EDGE = r"(?:[\W_]+|^|$|(?<=\d)|(?=\d)|(?<=[a-z])(?=[A-Z])|(?=[A-Z][a-z]))"
_WORDS = [re.compile(rf"{_EDGE}(?i:({w})([\W_]?(set|data))?){_EDGE}") for w in PARTS]
# The key of split=train, the end of a_train_val, and the codec of a.snappy.parquet.
_SILENT = re.compile(
    rf"(?i)^\w+=(?=({'|'.join(PARTS)})$)|(?<=train)[\W_]?val$|\.(snappy|zstd|gz(ip)?)$"
)
_NO_TABLES = "readme.txt", "license.txt"

Stems = Mapping[PurePosixPath, Sequence[str]]  # the names in a path, without suffix
Place = tuple[int | None, str]  # the part, if the path mentions one, and the client


def read(
    path: Path, label: str, ignore: Collection[str], others: Collection[Path]
) -> list[Table]:
    """Return the joined training tables and any test tables, without ``others``."""
    with _directories.files(path) as files:
        excluded = {other.resolve() for other in others}
        names = [name for name in files if (path / name).resolve() not in excluded]
    stems = _stems(names)
    _check.that(stems, f"{path} has no tables. Leave out `label` for images.")
    notes = _directories.skipped(names - stems.keys(), "that are no tables")
    places = _places(stems, notes)
    tests = [name for name, (part, _) in places.items() if part == TEST]
    _check.that(len(tests) < len(places), f"{path} has only test tables.")
    if tests:
        notes.append(f"Test data: {listed(tests)}.")
    tables = [table_files.read(path / name, label) for name in places]
    tables, parts = _spellings.of_clients(tables, ignore, notes), {False: []}
    for table, (part, client) in zip(tables, places.values(), strict=True):
        parts.setdefault(part == TEST, []).append((table, client))
    train, *test = (table_files.joined(path, part) for part in parts.values())
    return [train._replace(notes=(*train.notes, *notes)), *test]


def _stems(names: Collection[PurePosixPath]) -> Stems:
    """Find the tables. Suffixes that other files have, too, are a last resort."""
    names = [name for name in names if name.name.lower() not in _NO_TABLES]
    for suffixes in SUFFIXES, [".data"], [".dat"], [".txt"]:
        form = re.compile(rf"(?is)(.+)({'|'.join(map(re.escape, suffixes))})(\..*)?")
        found = ((name, form.fullmatch(name.name)) for name in names)
        if stems := {name: (*name.parts[:-1], m[1]) for name, m in found if m}:
            return {n: [_SILENT.sub("", a) for a in stems[n]] for n in stems}
    return {}


def _mention(names: Sequence[str]) -> Place:
    """Return the part that a path mentions, and its first name but for that word.

    Of several words, a whole name counts first, then the innermost name, then its end.
    """
    found = [
        (match[0] == name, depth, match.end() == len(name), -match.start(), part)
        for depth, name in enumerate(names)
        for part, word in enumerate(_WORDS)
        for match in word.finditer(name)
    ]
    is_whole, depth, *_, part = max(found, default=(False, 0, None))
    return part, "".join(names[1:2]) if is_whole and depth == 0 else names[0]


def _places(stems: Stems, notes: list[str]) -> dict[PurePosixPath, Place]:
    """Return the part and the client of each table that is read.

    The word of a part may also belong to a client's name, as in test_lab. It counts if
    the client has tables of another part, or if all tables mention a part.
    """
    places = {file: _mention(names) for file, names in stems.items()}
    whole = _in_several_parts(places.values())
    for file, (part, name) in places.items():
        if part is not None and name.casefold() not in whole:
            places[file] = part, _WORDS[part].sub("_", name).strip("_")
    paired = _in_several_parts(places.values())
    parts = {part for part, _ in places.values()}
    for file, (top, *below) in stems.items():
        part, client = places[file]
        is_paired = client and client.casefold() in paired
        is_alone = part is not None and _WORDS[part].fullmatch(top)
        if is_paired or (part == TEST and (is_alone or TEST in map(part_of, below))):
            continue
        if part == VALIDATION and is_alone and top.lower() != "dev":  # as in dev, prod
            notes.append(f"Left out {file}, the validation data of no client.")
            del places[file]
        elif part != VALIDATION and TRAIN in parts and None not in parts:
            _check.that(client, f"{file} names no client. Name it like a_train.csv.")
        else:
            _check.that(
                not (part == part_of(top) == TEST and None in parts),
                f"{file} may be a client or test data. Rename the client, or move the "
                "table into a directory `test`.",
            )
            if part is not None:
                notes.append(f"{file} is training data of the client {top}.")
            places[file] = TRAIN, top
    return places


def _in_several_parts(places: Iterable[Place]) -> set[str]:
    """Return the clients that have both training tables and others."""
    kinds = {(part in (None, TRAIN), client.casefold()) for part, client in places}
    return {client for trains, client in kinds if (not trains, client) in kinds}
