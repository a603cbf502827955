"""Infer the client and the part of each table in a directory from its path."""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePosixPath
from typing import NamedTuple

from dbojax._helpers import _check
from dbojax.data._contents import listed
from dbojax.data._directories import PARTS, TEST, TRAIN, VALIDATION, part_of

# A word ends at a separator, a digit, or a capital as in siteATrain.
_EDGE = r"(?:[\W_]+|^|$|(?<=\d)|(?=\d)|(?<=[a-z])(?=[A-Z])|(?=[A-Z][a-z]))"
_WORDS = [re.compile(rf"{_EDGE}(?i:({w})([\W_]?(set|data))?){_EDGE}") for w in PARTS]
# One of a table's files: a-00000-of-00002, a.2023, a.2023-01 or a.part1.
_SHARD = re.compile(
    r"(?i)-\d{5}-of-\d{5}(?:-[\da-f]+$)?"
    r"|\.(?:(?:19|20)\d\d(?:[-_.]?\d\d){0,2}|part[-_]?\d+)(?=\.|$)"
)
_NUMBER = re.compile(r"\.\d+(?=\.|$)")

Stems = Mapping[PurePosixPath, Sequence[str]]  # the names in a path, without suffix


class Place(NamedTuple):
    """The meaning of a table's path."""

    part: int | None  # None if the path names no part; such a table is training data
    client: str  # empty if the path names none


Places = dict[PurePosixPath, Place]


def places(stems: Stems, by_column: bool, notes: list[str]) -> Places:
    """Return the place of each table that is read.

    With ``by_column``, the rows name their clients, and the paths only give the parts.
    """
    names, shards = _without_shards(_without_split_keys(stems))
    found = _confirmed(_candidates(names), names, notes)
    if by_column:
        return {file: place._replace(client="") for file, place in found.items()}
    found = _with_shards(found, shards, notes)
    for file, place in list(found.items()):
        _check.that(
            place != Place(TRAIN, ""),
            f"{file} names no client. Name it like a_train.csv, or take the clients "
            "from a column with `column:NAME`.",
        )
        if place == Place(VALIDATION, ""):
            notes.append(f"Left out {file}, the validation data of no client.")
            del found[file]
    return found


def _without_split_keys(stems: Stems) -> Stems:
    """Shorten split=val to val if there is a split=train or split=test.

    Other keys stay, so site=VAL is a name.
    """
    pairs = {name: name.partition("=") for names in stems.values() for name in names}
    keys = {k for k, _, v in pairs.values() if part_of(v, False) in (TRAIN, TEST)}
    short = {
        name: value
        for name, (key, _, value) in pairs.items()
        if key in keys and part_of(value, False) is not None
    }
    return {file: [short.get(n, n) for n in names] for file, names in stems.items()}


def _without_shards(stems: Stems) -> tuple[Stems, dict[PurePosixPath, str]]:
    """Return the names without dates and shards' numbers, and these for each file.

    Numbers are years only if they lie close together, so store.1901 and store.2001 are
    two names.
    """
    numbers = defaultdict(set)
    for *_, stem in stems.values():
        for number in _NUMBER.finditer(stem):
            numbers[stem[: number.start()]].add(int(number[0][1:]))
    numbered = {
        name
        for name, own in numbers.items()
        if min(own) < 1900 or max(own) - min(own) > 5 * len(own)
    }

    def is_name(match: re.Match[str]) -> bool:
        before = match.string[: match.start()]
        return before in numbered and bool(_NUMBER.fullmatch(match[0]))

    names, shards = {}, {}
    for file, (*directories, stem) in stems.items():
        names[file] = [*directories, _SHARD.sub(lambda m: m[0] * is_name(m), stem)]
        shard = "".join(m[0] for m in _SHARD.finditer(stem) if not is_name(m))
        if shard and None not in map(part_of, directories):
            shards[file] = shard
    return names, shards


def _candidates(stems: Stems) -> Places:
    """Return each table's place, supposing that a word such as "test" means a part.

    a_test then belongs to the client a. But test_lab/train and test_lab/test already
    share a name, which keeps its word.
    """
    found = {file: _mention(names) for file, names in stems.items()}
    complete = _in_several_parts(found.values())
    for file, (part, name) in found.items():
        if part is not None and name.casefold() not in complete:
            found[file] = Place(part, _WORDS[part].sub("_", name).strip("_"))
    return found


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
    return Place(part, "".join(names[1:2]) if is_whole and depth == 0 else names[0])


def _in_several_parts(places: Iterable[Place]) -> set[str]:
    """Return the named clients that have both training tables and others."""
    kinds = {(part in (None, TRAIN), client.casefold()) for part, client in places}
    return {client for trains, client in kinds if (not trains, client) in kinds} - {""}


def _confirmed(candidates: Places, stems: Stems, notes: list[str]) -> Places:
    """Decide for each word whether it means a part, or belongs to a client's name."""
    paired = _in_several_parts(candidates.values())
    parts = {place.part for place in candidates.values()}

    def decided(file: PurePosixPath, place: Place) -> Place:
        top, *below = stems[file]
        # a.csv has no such word, and a_train.csv confirms that of a_test.csv.
        if place.part is None or place.client.casefold() in paired:
            return place
        is_top = _WORDS[place.part].fullmatch(top)
        # test.csv, test/a.csv and a/test.csv need no confirmation.
        if place.part == TEST and (is_top or TEST in map(part_of, below)):
            return place
        # Nor does val.csv. But dev may be a client, as beside prod.
        if place.part == VALIDATION and is_top and top.lower() != "dev":
            return Place(VALIDATION, "")
        # All tables name a part, as a_train.csv and b_test.csv do.
        if place.part != VALIDATION and TRAIN in parts and None not in parts:
            return place
        # What remains is a name such as test_lab; global_test could be either.
        _check.that(
            not (place.part == part_of(top) == TEST and None in parts),
            f"{file} may be a client or test data. Rename it to train on it, or move "
            "it into a directory `test`.",
        )
        notes.append(f"{file} is training data, since {top} is read as a name.")
        return Place(None, top)

    return {file: decided(file, place) for file, place in candidates.items()}


def _with_shards(
    found: Places, shards: Mapping[PurePosixPath, str], notes: list[str]
) -> Places:
    """Note the merged shards; if a single client would remain, each is a client."""
    if len({c.casefold() for part, c in found.values() if part in (None, TRAIN)}) > 1:
        if shards:
            notes.append(f"Merged without their dates or numbers: {listed(shards, 4)}.")
        return found
    return found | {
        file: Place(part, (client + shards[file]).lstrip(".-"))
        for file, (part, client) in found.items()
        if file in shards and (client or part != VALIDATION)
    }
