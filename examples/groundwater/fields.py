"""Fields of log-permeability: a generated one, or a section of an Eclipse file."""

import math
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
from aquifer import SHAPE
from scipy import ndimage

_FLAGS = re.MULTILINE | re.IGNORECASE | re.DOTALL
# A keyword whose records change arrays, up to the slash that ends them.
_EDIT = re.compile(
    r"^\s*(ADD(?:REG)?|COPY(?:BOX|REG)?|EQUAL(?:S|REG)|MULTI(?:PLY|REG)|M(?:IN|AX)VALUE"
    r"|OPERATER?)\s(.*?)(?:^\s*/|\Z)",
    _FLAGS,
)


def generated() -> np.ndarray:
    """Return a buried river bed of gravel between two lenses of clay."""
    row, column = np.indices(SHAPE)
    river = np.exp(-(((row - 9.5 - 4.5 * np.sin(column / 4.5)) / 2.5) ** 2))
    clay = sum(
        np.exp(-(((row - down) / 3) ** 2) - ((column - across) / 4) ** 2)
        for down, across in [(5, 8), (14, 22)]
    )
    noise = ndimage.gaussian_filter(np.random.default_rng(0).normal(size=SHAPE), 1.5)
    return 2 * river - 2 * clay + noise


def _edits(text: str) -> Iterator[str]:
    """Yield the keywords that change PERMX in the text after its values."""
    for keyword, records in _EDIT.findall(text):
        source = r"\S+[ \t]+" if keyword.upper() in ("COPY", "COPYREG") else ""
        if re.search(rf"^[ \t]*{source}['\"]?PERMX\b", records, _FLAGS):
            yield keyword.upper()
    if re.search(r"^\s*PERMX\s", _EDIT.sub("", text), _FLAGS):
        yield "a second PERMX, as in a BOX"


def _permeabilities(path: Path, cells: int) -> np.ndarray:
    text = path.read_text("utf-8-sig", errors="replace")  # only comments have accents
    if "\0" in text:
        raise ValueError(f"{path} is not UTF-8.")
    text = "\n".join(line.partition("--")[0] for line in text.splitlines())
    record = re.search(r"^\s*PERMX\s([^/]*)/", text, _FLAGS)
    if not record:
        raise ValueError(f"{path} has no keyword PERMX whose values end with a slash.")
    if edit := next(_edits(text[record.end() :]), None):
        raise ValueError(
            f"{path} changes PERMX by {edit}, which is not applied here. Export the "
            "final PERMX of the whole grid."
        )
    counts, values = [], []
    for word in record[1].split():
        count, _, value = word.rpartition("*")  # 3*0.5 repeats a value
        try:
            counts.append(int(count or 1))
            values.append(float(value.upper().replace("D", "E")))
        except ValueError:
            raise ValueError(f"{path}: {word!r} in PERMX is not a number.") from None
    if sum(counts) != cells:
        raise ValueError(f"{path} has {sum(counts)} values, but `--grid` has {cells}.")
    return np.repeat(values, counts)


def _index(text: str) -> int | slice:
    if ":" not in text:
        return int(text)
    return slice(*(int(end) if end.strip() else None for end in text.split(":")))


def read(path: Path, grid: Sequence[int], section: str) -> np.ndarray:
    """Read a plane of PERMX, and resample it to `SHAPE` with its long side across.

    Args:
        path: a text file in the GRDECL format.
        grid: the numbers of cells NX, NY and NZ.
        section: a NumPy index along these axes, such as ``":,:,0"`` for the top layer.
    """
    cube = _permeabilities(path, math.prod(grid)).reshape(grid, order="F")
    wanted = f"`--section` must select a plane, as ':,:,0' does, got {section!r}"
    try:
        plane = cube[tuple(map(_index, section.split(",")))].squeeze()
    except (IndexError, TypeError, ValueError) as error:
        raise ValueError(f"{wanted}: {error}.") from None
    if plane.ndim != 2 or not plane.size:
        raise ValueError(f"{wanted}, which has the shape {plane.shape}.")
    if not (np.isfinite(plane) & (plane > 0)).all():
        raise ValueError(
            f"{path}: PERMX must be positive and finite. Choose a `--section` without "
            "inactive cells."
        )
    plane = plane.T if plane.shape[0] > plane.shape[1] else plane
    factors = np.divide(SHAPE, plane.shape)
    return ndimage.zoom(np.log(plane), factors, order=1, mode="nearest")
