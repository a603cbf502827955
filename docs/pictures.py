"""Draw the figure of the page on data attribution: `python docs/pictures.py`.

The gray is readable on white and on black.
"""

import doctest
from pathlib import Path

import matplotlib.pyplot as plt

DIRECTORY = Path(__file__).parent / "pictures"
GRAY = "#7a7a7a"
plt.rcParams |= {
    "svg.fonttype": "none",  # text stays text: small files, the reader's own font
    "svg.hashsalt": "dbojax",  # the same file every time
    "savefig.transparent": True,
    "font.family": "sans-serif",
    "font.size": 11,
    "figure.figsize": (4.5, 3.4),
    "legend.framealpha": 0,
    **dict.fromkeys(
        (
            "text.color",
            "axes.edgecolor",
            "axes.labelcolor",
            "xtick.color",
            "ytick.color",
        ),
        GRAY,
    ),
}


if __name__ == "__main__":
    page = DIRECTORY.parent / "tutorials" / "data_attribution.rst"
    exec(doctest.script_from_examples(page.read_text("utf-8")), {})
    plt.savefig(DIRECTORY / "influence.svg", metadata={"Date": None})
