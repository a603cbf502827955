"""Judge a root of a field by its Jacobian J in y, on the host and in float64."""

from __future__ import annotations

import numpy as np

from dbojax.hypergradients._local import SADDLE

SMALL = 256  # entries of y up to which a whole matrix is formed by default
# Singular values count as zero up to 10 eps, and as known above 100 eps, relative to
# the largest. Products with J'J in float64 limit that eps.
_ZERO, _KNOWN, _FINEST = 10, 100, 1e-9


def decomposed(jacobian: np.ndarray, eps: float) -> tuple[np.ndarray, ...]:
    """Return S, the singular values of J S, and their right vectors as rows.

    The diagonal S normalizes the columns. Values that are rounding errors become zero.
    """
    lengths = np.linalg.norm(jacobian, axis=0)
    scale = 1 / np.where(lengths > 0, lengths, lengths.max() or 1.0)
    _, values, basis = np.linalg.svd(jacobian * scale)
    return scale, values * (values > _ZERO * max(eps, _FINEST) * values[0]), basis


def flaw(jacobian: np.ndarray, eps: float) -> str:
    """Say why a root with this Jacobian is no equilibrium to rely on, if it is none.

    J may be singular, as with logits, if f ignores these directions. The caller checks
    that.
    """
    values = decomposed(jacobian, eps)[1]
    values = values[values > 0]
    condition = values.max(initial=0) / values.min(initial=1)
    if condition * _KNOWN * max(eps, _FINEST) > 1:
        return (
            f"the field's Jacobian has a condition number of at least {condition:.2g}, "
            "which is too large for this precision."
        )
    rates = np.linalg.eigvals(jacobian)
    rates = rates[np.argsort(-abs(rates))[: values.size]]
    if (growing := rates.real < SADDLE * abs(rates)).any():
        return (
            "the root of the field is unstable: its Jacobian has an eigenvalue with "
            f"the real part {rates.real[growing].min():.2g}. Check the field's sign, "
            "since y moves along -r, or try another `y0`."
        )
    return ""
