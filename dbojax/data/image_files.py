"""Read images that are sorted by class, from a directory or an archive."""

import itertools
from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path, PurePosixPath

import numpy as np

from dbojax._helpers import _check
from dbojax.data import _directories, _pixels
from dbojax.data._contents import Contents, listed
from dbojax.data._directories import Place
from dbojax.data.formats import Labeled, check_size

ARCHIVES = ".zip", ".tar", ".tar.gz", ".tgz", ".tar.bz2", ".tar.xz"
_IMAGES = {".png", ".jpg", ".jpeg", ".jpe", ".jfif", ".jp2", ".bmp", ".gif", ".tif"}
_IMAGES |= {".tiff", ".webp", ".avif", ".tga", ".pbm", ".pgm", ".ppm", ".pnm"}


def read(path: Path, side: int | None = None) -> list[Labeled]:
    """Return training images ``(m, height, width, channels)``, and any test images.

    An image's class is its directory. Directories ``train`` and ``test`` above the
    classes separate the two parts; without ``test``, ``val`` replaces it.
    :func:`dbojax.data.read` also reports the files that are not read.

    Args:
        path: a directory, or a ZIP or tar archive, which is not extracted to disk.
        side: resize all images to this height and width. Otherwise all must have the
            same size.
    """
    return contents(path, side).parts


def contents(path: Path, side: int | None, by_client: bool = False) -> Contents:
    """Like `read`; with ``by_client``, each client has a directory of classes."""
    with _directories.files(path) as files:
        names = {n for n in files if n.suffix.lower() in _IMAGES and len(n.parts) > 1}
        _check.that(names, f"{path} has no images in directories of classes.")
        reason = "that are no images in a directory"
        notes = _directories.skipped(files.keys() - names, reason)
        places = _used(path, names, notes)
        images = _decoded(path, {n: files[n] for n in files if n in places}, side)
    order = sorted(images, key=lambda name: (places[name].part, name))
    first = places[order[0]].part
    training = sum(place.part == first for place in places.values())
    arrays = _pixels.on_one_scale([images[name] for name in order], training)
    if films := [name for name in order if images[name].frames > 1]:
        notes.append(f"Read only the first frame of {listed(films, 3)}.")
    shape = max(array.shape for array in arrays)  # in color if any image is
    inputs = np.array([np.broadcast_to(array, shape) for array in arrays])
    ordered = [places[name] for name in order]
    clients, classes = _by_client(path, ordered) if by_client else ([], None)
    labels = np.array(classes or ["/".join(place.below) for place in ordered])
    parts = [slice(training), slice(training, None)][: 1 + (training < len(order))]
    return Contents(
        [Labeled(inputs[rows], labels[rows]) for rows in parts],
        notes,
        [np.array(clients[rows]) for rows in parts if by_client],
        files=[
            (f"{path / client} ({kind} images)", len(list(own)))
            for kind, rows in zip(("training", "test"), parts, strict=False)
            for client, own in itertools.groupby(clients[rows])
        ],
    )


def _used(
    path: Path, names: Collection[PurePosixPath], notes: list[str]
) -> dict[PurePosixPath, Place]:
    """Return the places of the training and test images; note the others."""
    counts = Counter(name.parts[:-1] for name in names)
    places = _directories.places(counts)
    classes = {place.below for place in places.values()}
    _check.that(
        any(_directories.part_of(each[-1], False) is None for each in classes),
        f"{path} has no directories of classes. Sort images as in train/cats/1.png.",
    )
    parts = sorted({place.part for place in places.values()})[:2]
    used = {key: place for key, place in places.items() if place.part in parts}
    for keys, reason in (
        (counts.keys() - places, "without a part or a class"),
        (places.keys() - used, "for validation, which uses training images"),
    ):
        if keys:
            where = listed(sorted(map("/".join, keys)), 3)
            count = sum(counts[key] for key in keys)
            notes.append(f"Left out {count} images {reason}, in {where}.")
    return {name: used[name.parts[:-1]] for name in names if name.parts[:-1] in used}


def _decoded(
    path: Path, files: dict[PurePosixPath, Callable[[], bytes]], side: int | None
) -> dict[PurePosixPath, _pixels.Pixels]:
    images, first = {}, next(iter(files))
    for name, content in files.items():
        try:
            images[name] = _pixels.decode(content(), f"{path}/{name}", side)
        except FileNotFoundError as error:
            raise ValueError(f"{path}/{name} is a broken link.") from error
        shape, wanted = images[name].coarse.shape, images[first].coarse.shape
        _check.that(
            shape[:2] == wanted[:2],
            f"The images in {path} must have one size; {name} has {shape[:2]} "
            f"and {first} has {wanted[:2]}. Resize them with `side`.",
        )
        check_size((len(files), *shape), path)
    return images


def _by_client(path: Path, places: list[Place]) -> tuple[list[str], list[str]]:
    """Return the first directory in which the images differ, and those below it."""
    paths = [place.above + place.below for place in places]
    depth = _directories.shared_depth(paths)
    _check.that(
        all(len(each) > depth + 1 for each in paths),
        f"{path} needs a directory for each client, with a directory for each class "
        "inside: site/cats/1.png, or site/train/cats/1.png.",
    )
    return [p[depth] for p in paths], ["/".join(p[depth + 1 :]) for p in paths]
