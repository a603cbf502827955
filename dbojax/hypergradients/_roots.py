"""Judge a root of a field by its Jacobian J in y, on the host and in float64."""

import inspect
from collections.abc import Callable

import numpy as np
import scipy  # loads `scipy.sparse` at its first use

from dbojax.hypergradients._local import SADDLE

SMALL = 256  # entries of y up to which a whole matrix is formed by default
# Singular values count as zero up to 10 eps, and as known above 100 eps, relative to
# the largest. Products with J'J in float64 limit that eps.
_ZERO, _KNOWN, _FINEST = 10, 100, 1e-9
_ARNOLDI: dict = {"ncv": 40, "maxiter": 20, "tol": 0.1}  # up to 800 products
NOT_EXAMINED = (
    "Arnoldi's method could not tell whether the root of the field is stable. "
    "`hessian=True` examines the whole Jacobian, for up to 4096 entries."
)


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
    return _instability(rates[np.argsort(-abs(rates))[: values.size]])


def flaw_by_products(products: Callable, size: int, eps: float) -> str:
    """Like `flaw`, given a function from v to J v and J'v; it may be `NOT_EXAMINED`.

    The root is stable if J + J' is positive definite, or else if the leftmost
    eigenvalue of J is positive. Arnoldi's method can miss that one among eigenvalues
    with large imaginary parts, so finding one of those proves nothing.
    """
    start = np.random.default_rng(0).normal(size=size)
    gain = np.linalg.norm(products(start)[0]) / np.linalg.norm(start)
    noise, rate = _KNOWN * max(eps, _FINEST) * gain, np.nan
    for product in (lambda v: np.mean(products(v), 0), lambda v: products(v)[0]):
        rate = _leftmost(product, start)
        if rate.real > max(abs(rate.imag), noise):
            return ""
    return _instability(np.array([rate] if abs(rate) > noise else [])) or NOT_EXAMINED


def _leftmost(product: Callable, start: np.ndarray) -> complex:
    """Return the eigenvalue with the least real part; NaN if it is not found."""
    linalg = scipy.sparse.linalg
    # All processes must ask for the same products, for which SciPy 1.17 needs a seed.
    has_seed = "rng" in inspect.signature(linalg.eigs).parameters
    options = _ARNOLDI | ({"rng": 0} if has_seed else {})
    operator = linalg.LinearOperator(start.shape * 2, product, dtype=float)  # type: ignore[call-arg]
    try:
        return linalg.eigs(operator, 1, which="SR", v0=start, **options)[0][0]
    except linalg.ArpackError:
        return np.nan


def _instability(rates: np.ndarray) -> str:
    """Describe the eigenvalues of J along which y leaves the root, if there are any."""
    if (growing := np.real(rates) < SADDLE * abs(rates)).any():
        return (
            "the root of the field is unstable: its Jacobian has an eigenvalue with "
            f"the real part {np.real(rates)[growing].min():.2g}. Check the field's "
            "sign, since y moves along -r, or try another `y0`."
        )
    return ""
