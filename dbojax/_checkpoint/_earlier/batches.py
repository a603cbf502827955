"""The data of stored runs, whose samplers had other arrays."""

from __future__ import annotations

import numpy as np


def have_same_samples(equal: np.ndarray, tables: list[bool] | None) -> bool:
    """Return whether a stored run had today's data, in an earlier arrangement.

    The samplers of 0.2 had other tables of rows.

    Args:
        equal: (stored arrays, today's arrays), whether the sums of two arrays agree.
        tables: which of today's arrays are a sampler's tables; None without a sampler.
    """
    return bool(tables and np.logical_or(equal.any(0), tables).all())
