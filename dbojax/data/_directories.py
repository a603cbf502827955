"""Tell the part, the class and the client of a file from its directories."""

import contextlib
import re
import tarfile
import zipfile
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from dbojax.data._contents import listed
from dbojax.data.formats import DAMAGED

TRAIN, TEST, VALIDATION = range(3)
PARTS = (
    "train(ing)?",
    r"test(ing)?|h[oe]ld[\W_]?out",
    "val|valid|validation|dev|eval|evaluation",
)
_AFFIXED = r"(.*[\W_])?({})([\W_]?(set|data|images|\d+))?"  # seg_train, test_set
_WRAPPERS = {"images", "image", "imgs", "img"}
_OF_SYSTEMS = ".", "__MACOSX", "Thumbs.db", "desktop.ini"

Directory = tuple[str, ...]


class Place(NamedTuple):
    """The meaning of a directory of images."""

    part: int
    above: Directory  # the directories above that of the part
    below: Directory  # the class; without parts, all directories


@contextlib.contextmanager
def files(path: Path) -> Iterator[dict[PurePosixPath, Callable[[], bytes]]]:
    """Open a directory or an archive; yield a reader for each visible file."""

    def visible(readers: dict) -> dict:
        named = ((PurePosixPath(name), read) for name, read in readers.items())
        return {n: read for n, read in named if not any(map(_is_hidden, n.parts))}

    try:
        if path.is_dir():
            yield {
                PurePosixPath(f.relative_to(path).as_posix()): f.read_bytes
                for f in walk(path)
            }
        elif path.suffix.lower() == ".zip":
            with zipfile.ZipFile(path) as zipped:
                names = (name for name in zipped.namelist() if not name.endswith("/"))
                yield visible({n: lambda n=n: zipped.read(n) for n in names})
        else:
            with tarfile.open(path) as tar:
                members = [member for member in tar if not member.isdir()]
                # `tarfile` takes a cut or damaged header for the end of the archive.
                stream: Any = tar.fileobj
                stream.seek(tar.offset)
                if stream.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
                    raise EOFError("it ends without its closing block")
                yield visible({m.name: lambda m=m: _member(tar, m) for m in members})
    except DAMAGED as error:
        raise ValueError(f"{path} is damaged or incomplete: {error}") from error


def _is_hidden(name: str) -> bool:
    return name.startswith(_OF_SYSTEMS)


def walk(directory: Path, above: tuple[Path, ...] = ()) -> Iterator[Path]:
    """Yield the visible files, also through links, but not through a cycle of them."""
    if (real := directory.resolve()) not in above:
        for entry in sorted(e for e in directory.iterdir() if not _is_hidden(e.name)):
            yield from walk(entry, (*above, real)) if entry.is_dir() else [entry]


def _member(archive: tarfile.TarFile, member: tarfile.TarInfo) -> bytes:
    with contextlib.suppress(KeyError):
        if file := archive.extractfile(member):
            return file.read()
    raise FileNotFoundError(f"{member.name} links to no file in the archive")


def skipped(names: Collection[PurePosixPath], reason: str) -> list[str]:
    """Return a note on files that are not read, if there are any."""
    kinds = Counter(name.suffix.lower() or "no suffix" for name in names)
    counts = listed(f"{count} {kind}" for kind, count in kinds.most_common())
    return [f"Skipped files {reason}: {counts}, e.g. {min(names)}."] if names else []


def part_of(name: str, affixed: bool = True) -> int | None:
    """Return the part that a name stands for."""
    forms = (_AFFIXED.format(words) if affixed else words for words in PARTS)
    fitting = (part for part, f in enumerate(forms) if re.fullmatch(f, name.lower()))
    return next(fitting, None)


def places(directories: Collection[Directory]) -> dict[Directory, Place]:
    """Return the place of each directory whose images have a class."""
    paths = _unwrapped(directories)
    common = shared_depth(paths.values())
    # "bullet_train" is only a part next to another one.
    kinds = {part_of(name) for path in paths.values() for name in path[common:-1]}
    flat = {part_of(path[-1]) for path in paths.values()}
    affixed = TRAIN in kinds and len((kinds | flat) - {None}) > 1
    found = {key: _place(path, common, affixed) for key, path in paths.items()}
    parted = {key: place for key, place in found.items() if place}
    if not parted and None not in flat and len({p[:-1] for p in paths.values()}) > 1:
        # cats/train and cats/test
        return {k: Place(part_of(p[-1]) or TRAIN, (), p[:-1]) for k, p in paths.items()}
    if not any(place.part == TRAIN for place in parted.values()):
        rest = {key: path for key, path in paths.items() if key not in parted}
        labeled = {k: p for k, p in rest.items() if part_of(p[-1], False) != TEST}
        for key, path in (labeled if len(labeled) > 1 else rest).items():
            place = _place(path, 0, False) or Place(TRAIN, (), path)
            parted[key] = place._replace(part=TRAIN)
    return _with_classes(parted)


def shared_depth(paths: Collection[Directory]) -> int:
    """Return the number of directories with which all paths begin."""
    first, last = min(paths), max(paths)
    return sum(first[:k] == last[:k] for k in range(1, len(first) + 1))


def _unwrapped(directories: Collection[Directory]) -> dict[Directory, Directory]:
    """Drop directories that only wrap another's content: cats/images, train/train."""
    children = defaultdict(set)
    for path in directories:
        for depth, name in enumerate(path):
            children[path[:depth]].add(name)

    def wraps(path: Directory, depth: int) -> bool:
        name = path[depth]
        repeats = name == path[depth - 1] and part_of(name) is not None
        is_only = depth > 0 and len(children[path[:depth]]) == 1
        return is_only and (repeats or name.lower() in _WRAPPERS)

    return {
        path: tuple(name for depth, name in enumerate(path) if not wraps(path, depth))
        for path in directories
    }


def _place(path: Directory, start: int, affixed: bool) -> Place | None:
    for depth in range(start, len(path) - 1):
        if (part := part_of(path[depth], affixed)) is not None:
            return Place(part, path[:depth], path[depth + 1 :])
    return None


def _with_classes(found: dict[Directory, Place]) -> dict[Directory, Place]:
    """Drop the parts whose only directory is no class, such as test/unknown."""
    classes = defaultdict(set)
    for place in found.values():
        classes[place.part].add(place.below)
    known = {below[-1] for below in classes[TRAIN]}
    return {
        key: place
        for key, place in found.items()
        if place.below[-1] in known or len(classes[place.part]) > 1 or not known
    }
