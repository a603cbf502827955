"""Choose and read the columns of a history."""

from collections.abc import Mapping

import numpy as np

LOSSES = "hyperobjective", "upper", "lower", "loss"  # the first that a run has counts


def main_column(history: Mapping[str, np.ndarray]) -> str:
    """Return the name of the loss, or else of the first metric or score."""
    own = (n for n in history if n != "step" and history[n].dtype.kind == "f")
    names = [*(n for n in LOSSES if n in history), *(n for n in own if n != "seconds")]
    return names[0] if names else "seconds"


def column(history: Mapping[str, np.ndarray], name: str) -> np.ndarray:
    """Return a column as floats, or raise an error that lists the others."""
    if name not in history:
        raise KeyError(f"There is no column {name!r}. Choose from {list(history)}.")
    return np.asarray(history[name], float)
