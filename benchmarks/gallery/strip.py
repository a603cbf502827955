"""Cut the README's three small pictures out of those of the gallery.

python -m benchmarks.gallery.strip
"""

import numpy as np
from PIL import Image, ImageOps

from benchmarks.common.report import ROOT

SIZE = 540, 270
# The left, upper, right and lower edges of each panel, in pixels.
PANELS = {
    "groundwater": [(493, 51, 966, 287)],
    "tolls": [(534, 52, 944, 454), (1038, 52, 1448, 454)],
    "mri": [(784, 36, 1037, 364), (1037, 68, 1290, 322)],
}


def main() -> None:
    for name, boxes in PANELS.items():
        whole = Image.open(ROOT / "examples" / name / "picture.png").convert("RGB")
        panels = [ImageOps.contain(whole.crop(box), SIZE) for box in boxes]
        row = Image.fromarray(np.hstack(panels))
        ImageOps.pad(row, SIZE, color="white").save(ROOT / f"docs/pictures/{name}.png")


if __name__ == "__main__":
    main()
