"""Eight axial slices of a head: generated, or cut from a NIfTI volume."""

import zlib
from pathlib import Path

import numpy as np
from PIL import Image
from scanner import HEIGHT, WIDTH
from scipy import ndimage

PIXEL = 1.1  # mm
LEVELS = np.linspace(0.45, 0.75, 8)  # of the slices, as fractions of a volume's height
# The brightness of air, scalp, skull, fluid, white matter and gray matter.
CONTRASTS = (
    (0, 0.9, 0.08, 0.12, 0.75, 0.48),  # as in T1
    (0, 0.5, 0.05, 0.95, 0.32, 0.52),  # as in T2
    (0, 0.8, 0.06, 0.08, 0.52, 0.75),  # as in FLAIR
)


def generated(seed: int) -> np.ndarray:
    """Return phantoms with a folded cortex; the seed also selects the contrast."""
    rng = np.random.default_rng(seed)
    return np.float32([_phantom(rng, CONTRASTS[seed % 3]) for _ in LEVELS])


def _phantom(rng: np.random.Generator, contrast: tuple[float, ...]) -> np.ndarray:
    def field(length: float) -> np.ndarray:
        noise = rng.normal(size=(HEIGHT, WIDTH))
        smooth = ndimage.gaussian_filter(noise, length, mode="wrap")
        return (smooth - smooth.mean()) / smooth.std()

    v, u = np.mgrid[-1 : 1 : HEIGHT * 1j, -1 : 1 : WIDTH * 1j] / rng.uniform(0.84, 0.92)
    radius = np.hypot(u * (1 - 0.08 * v), v) + 0.008 * field(15)
    side = abs(u + 0.006 * field(8))
    folds = abs(field(4)) + 5 * np.maximum(0.62 - radius, 0)
    fissure = 12 * side + 6 * np.maximum(0.4 - abs(v), 0)
    depth = np.min([folds, fissure, 14 * (0.85 - radius)], axis=0)
    ventricles = np.hypot((side - 0.08 - 1.2 * v**2) / 0.055, v / 0.3) < 1
    fluid = (depth < 0.12) | ventricles
    tissues = [radius > 1, radius > 0.93, radius > 0.86, fluid, depth > 0.6]
    image = np.select(tissues, contrast[:5], contrast[5])
    return ndimage.gaussian_filter(image * (1 + 0.04 * (field(1) + field(20))), 0.7)


def read(path: Path) -> np.ndarray:
    """Return slices of a volume, centered on the head, with a peak near 1."""
    voxels, spacing = _volume(path)
    size = np.round(np.multiply(voxels.shape, spacing)[:2] / PIXEL).astype(int)
    if not (size.min() >= 16 and size.max() <= 1000):
        raise ValueError(f"{path} is no head: its voxels measure {spacing} mm.")
    cuts = voxels[:, ::-1, (LEVELS * voxels.shape[2]).astype(int)].T
    cuts = np.stack(
        [Image.fromarray(cut).resize(tuple(size), Image.LANCZOS) for cut in cuts]
    )
    if not np.isfinite(cuts).all():
        raise ValueError(f"{path} has values that are not finite. Replace them by 0.")
    peak = np.percentile(cuts, 99.7)
    if peak <= 0:
        raise ValueError(f"{path} has no signal between 45 and 75 % of its height.")
    _, row, column = np.argwhere(cuts > 0.15 * peak).mean(0).astype(int)
    padded = np.pad(cuts / peak, [(0, 0), (HEIGHT // 2,) * 2, (WIDTH // 2,) * 2])
    return np.float32(padded[:, row : row + HEIGHT, column : column + WIDTH].clip(0))


def _volume(path: Path) -> tuple[np.ndarray, np.ndarray]:
    """Return the voxels in RAS order, and their size in mm."""
    try:
        import nibabel
    except ImportError as error:
        raise ValueError("NIfTI files need `pip install nibabel`.") from error
    unreadable = (
        nibabel.filebasedimages.ImageFileError,
        nibabel.spatialimages.HeaderDataError,
        EOFError,
        OSError,
        zlib.error,
    )
    try:
        image = nibabel.load(path)
        if not isinstance(image, nibabel.Nifti1Pair):
            raise ValueError(f"{path} must be NIfTI, got {type(image).__name__}.")
        image = nibabel.squeeze_image(image)
        if image.ndim != 3 or image.get_data_dtype().kind not in "iuf":
            raise ValueError(
                f"{path} must hold one volume of magnitudes, got the shape "
                f"{image.shape} of {image.get_data_dtype()}."
            )
        image = nibabel.as_closest_canonical(image)
        voxels = image.get_fdata(dtype=np.float32)
    except unreadable as error:
        raise ValueError(f"{path} cannot be read as NIfTI: {error}") from error
    unit = {"meter": 1e3, "micron": 1e-3}.get(image.header.get_xyzt_units()[0], 1)
    return voxels, unit * np.array(image.header.get_zooms())
