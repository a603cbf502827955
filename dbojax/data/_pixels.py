"""Decode images of any bit depth, with or without transparency."""

import io
import re
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from dbojax._helpers import _check


class Pixels(NamedTuple):
    """An upright image ``(height, width, channels)``, with one channel or three."""

    coarse: np.ndarray  # in 8 bits
    exact: np.ndarray | None = None  # in float32, if the file has more bits
    white: float = 255  # the exact value that 255 stands for
    frames: int = 1


def decode(content: bytes, name: str, side: int | None) -> Pixels:
    """Decode the first frame of an image, and resize it."""
    pillow = _check.require("PIL.Image", "Reading images")
    upright = _check.require("PIL.ImageOps", "Reading images").exif_transpose

    def resized(image: Any) -> np.ndarray:
        if side is not None:
            image = image.resize((side, side), pillow.Resampling.LANCZOS)
        return np.atleast_3d(np.asarray(image))

    try:
        file = pillow.open(io.BytesIO(content))
        frames, low = getattr(file, "n_frames", 1), _low_bytes(pillow, content, file)
        image, exact, white = upright(file), None, 65535
        if image.mode.startswith(("I", "F")):  # `convert` would clip, not scale
            exact = np.asarray(image, np.float32)[..., None]
            _check.that(np.isfinite(exact).all(), f"{name} has NaN or infinite pixels.")
            white = 1 if image.mode == "F" else white
            image = pillow.fromarray((exact[..., 0] // 256).clip(0, 255).astype("u1"))
        elif low is not None:
            exact = (256 * np.asarray(image, np.float32) + upright(low))[..., :3]
            if image.mode == "RGBA":
                exact += (white - exact) * (1 - np.asarray(image)[..., 3:] / 255)
        image = _opaque(pillow, image)
    except (OSError, pillow.DecompressionBombError) as error:
        raise ValueError(f"{name} cannot be read as an image: {error}") from error
    if exact is not None:
        channels = np.moveaxis(exact, 2, 0)
        exact = np.dstack([resized(pillow.fromarray(each)) for each in channels])
    return Pixels(resized(image), exact, white, frames)


def _low_bytes(pillow: Any, content: bytes, file: Any) -> Any:
    """Return the low bytes of 16-bit colors, or None. Pillow keeps the high ones.

    It returns the others if it is told that the bytes are in the opposite order.
    """

    def swapped(arguments: Any) -> Any:
        if not isinstance(arguments, str):
            return swapped(arguments[0]), *arguments[1:]
        return arguments[:-1] + ("L" if arguments.endswith("B") else "B")

    if not file.tile or not re.match(r"(\(')?RGBA?;16[BLN]", str(file.tile[0][3])):
        return None
    low = pillow.open(io.BytesIO(content))
    low.tile = [tile._replace(args=swapped(tile.args)) for tile in low.tile]
    return low


def _opaque(pillow: Any, image: Any) -> Any:
    """Return an image in gray or RGB, on white; on black if it would vanish there."""
    mode = "L" if image.mode in ("1", "L", "LA") else "RGB"
    if image.has_transparency_data:
        layer = image.convert("RGBA")
        for color in "white", "black":
            image = pillow.alpha_composite(pillow.new("RGBA", layer.size, color), layer)
            if np.asarray(image).min() < 255:
                break
    return image.convert(mode)


def on_one_scale(images: Sequence[Pixels], training: int) -> list[np.ndarray]:
    """Return 8-bit images, or floats if the first ``training`` need more bits.

    Floats are the values in the files. If their depths differ, white is 255.
    """
    deep = [image for image in images[:training] if image.exact is not None]
    peaks = [image.exact.max() for image in deep if image.exact is not None]
    are_bright = not deep or (np.median(peaks) >= 2**15 and max(peaks) < 2**16)
    if are_bright and all(image.white > 1 for image in images):
        return [image.coarse for image in images]
    are_mixed = len({(image.exact is None, image.white) for image in images}) > 1
    return [
        image.coarse.astype(np.float32)
        if image.exact is None
        else image.exact * (255 / image.white if are_mixed else 1)
        for image in images
    ]
