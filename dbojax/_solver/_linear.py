"""Solve H step = ∇g and H z = ∇f together, with or without the Hessian H of g."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from dbojax._solver import _lbfgs
from dbojax._solver._lbfgs import Pairs, dot, inner, norm
from dbojax._solver._node import Values, Vector
from dbojax._solver._questions import held
from dbojax.hypergradients import _roots

_LANCZOS = 50  # products in the search for negative curvature, at most
_PAIRS = 60  # of the preconditioner, at most
_ENTRIES = 2**21  # of all its steps together, unless two steps have more


class Linear(NamedTuple):
    """State of both systems; each tuple has the entry of the step first."""

    scale: Vector  # diagonal of S, for which S H S is equilibrated
    pairs: Pairs  # directions and their products, also of earlier Hessians
    solutions: tuple[Vector, Vector]
    residuals: tuple[Vector, Vector]
    directions: tuple[Vector, Vector]  # whose products are needed next
    errors: tuple[float, float] = (1.0, 1.0)  # relative residuals
    conjugate: int = 0  # number of pairs that belong to the present H
    rounds: int = 0
    exhausted: bool = False  # whether further products would not help
    curvature: float = 1.0  # the smallest Rayleigh quotient of S H S that was seen


def init(zero: Vector, hessian: bool) -> Linear:
    """Return the state before the first solve."""
    count = 0 if hessian else min(max(_ENTRIES // zero.size, 2), _PAIRS)
    both = zero, zero
    return Linear(zero + 1, Pairs((both,) * count), both, both, both)


def direct(state: Linear, values: Values, eps: float) -> Linear:
    """Solve by the eigenvalues of S H S; negative ones are mirrored."""
    size = values.g_y.size
    hessian = np.zeros((size, size))
    hessian[np.triu_indices(size)] = values.curvature
    diagonal, largest = abs(np.diag(hessian)), abs(hessian).max() or 1.0
    scale = np.where(diagonal > 1e-30 * largest, diagonal, largest) ** -0.5
    curvatures, basis = np.linalg.eigh(scale * hessian * scale[:, None], UPLO="U")
    floor = eps * max(abs(curvatures).max(), 1)
    rights = (np.stack([values.g_y, values.f_y]) * scale) @ basis
    step, z = rights / np.maximum(abs(curvatures), floor) @ basis.T * scale
    errors = [norm(b[abs(curvatures) < floor]) / (norm(b) or 1) for b in rights]
    return state._replace(
        scale=scale,
        solutions=(step, z),
        errors=(errors[0], errors[1]),
        exhausted=True,
        curvature=float(curvatures[0]),
    )


def least_squares(state: Linear, values: Values, eps: float) -> Linear:
    """Solve with H = J'J, by the singular values of J; the curvature has J above r.

    These resolve a condition of J near 1 / eps, and not only its square root. So does
    the product J z in float64, which takes the place of the second direction.
    """
    scale, singular, basis = _roots.decomposed(values.curvature[:-1], eps)
    rights = (np.stack([values.g_y, values.f_y]) * scale) @ basis.T
    step, z = rights / np.where(singular > 0, singular**2, np.inf) @ basis * scale
    errors = tuple(norm(b[singular == 0]) / (norm(b) or 1) for b in rights)
    return state._replace(
        scale=scale,
        solutions=(step, z),
        directions=(step, values.curvature[:-1] @ z),
        errors=errors,
        exhausted=True,
    )


def equilibrated(state: Linear, norms: Vector) -> Linear:
    """Take one step of Ruiz's equilibration, given the row norms of S H S."""
    return state._replace(scale=state.scale / (norms + (norms == 0)) ** 0.5)


def begin(state: Linear, values: Values) -> Linear:
    """Begin conjugate gradients with a new H. The last z is a first direction."""
    z, zero = state.solutions[1], 0 * values.g_y
    first = z if norm(z) else _preconditioned(state, values.f_y)
    directions = _preconditioned(state, values.g_y), first
    rights = values.g_y, values.f_y
    return Linear(
        state.scale, state.pairs, (zero, zero), rights, _unit(state, directions)
    )


def advance(state: Linear, values: Values, products: tuple, eps: float) -> Linear:
    """Take a step of block conjugate gradients, preconditioned by L-BFGS."""
    before, rights = state.conjugate, (values.g_y, values.f_y)
    mirrored = None
    for system, (p, hp) in enumerate(zip(state.directions, products, strict=True)):
        for s, t in state.pairs.latest(state.conjugate):
            overlap = inner(t, p)
            p, hp = p - overlap * s, hp - overlap * t
        length, curvature = norm(p / state.scale), dot(p, hp)
        if not length > 1e3 * eps:  # the direction is not new
            continue
        state = state._replace(curvature=min(state.curvature, curvature / length**2))
        if curvature > eps * length:
            state = _minimized(state, *_lbfgs.normalized(p, hp))
        elif system == 0:
            mirrored = p * (dot(p, state.residuals[0]) / max(-curvature, eps * length))
    step, z = state.solutions
    exhausted = state.conjugate == before or (
        state.curvature < -1e-3 and mirrored is not None
    )
    if exhausted and mirrored is not None:
        step = step + mirrored
    errors = [
        norm(state.scale * r) / (norm(state.scale * b) or 1)
        for r, b in zip(state.residuals, rights, strict=True)
    ]
    return state._replace(
        solutions=(step, z),
        directions=_unit(state, [_preconditioned(state, r) for r in state.residuals]),
        errors=(errors[0], errors[1]),
        rounds=state.rounds + 1,
        exhausted=exhausted,
    )


def least_curvature(product: Callable, scale: Vector, enough: float) -> float:
    """Return the smallest Ritz value of S H S, by Lanczos' method from a random vector.

    It ends below ``enough``, or once conjugate gradients would have removed the vector,
    of which they keep all components of negative curvature. Rounding makes the products
    asymmetric, e.g. in a saturated softmax, so the result is raised by these errors.
    """
    v = held(np.random.default_rng(0).normal(size=scale.size))
    v, before, diagonal, lengths, least = v / norm(v), 0 * v, [], [0.0], 1.0
    error = 0.0
    for _ in range(min(_LANCZOS, scale.size)):
        image = scale * product(scale * v)
        error += 2 * abs(dot(before, image) - lengths[-1])
        diagonal.append(dot(v, image))
        ritz = np.linalg.eigvalsh(np.diag(diagonal) + np.diag(lengths[1:], -1))
        image = image - diagonal[-1] * v - lengths[-1] * before
        lengths.append(norm(image))
        least = float(ritz[0]) + error
        residual = np.prod(np.divide(lengths[1:], abs(ritz)))
        if least < enough or not residual > 0.01 / scale.size**0.5:
            break
        v, before = image / lengths[-1], v
    return least


def _minimized(state: Linear, p: Vector, hp: Vector) -> Linear:
    """Solve both systems along a conjugate direction with p · H p = 1."""
    (step, z), (r_step, r_z) = state.solutions, state.residuals
    a, b = inner(p, r_step), inner(p, r_z)
    return state._replace(
        pairs=state.pairs.add(p, hp),
        conjugate=state.conjugate + 1,
        solutions=(step + a * p, z + b * p),
        residuals=(r_step - a * hp, r_z - b * hp),
    )


def _preconditioned(state: Linear, residual: Vector) -> Vector:
    return _lbfgs.inverse(state.pairs.latest(), state.scale**2, residual)


def _unit(state: Linear, directions) -> tuple[Vector, Vector]:
    """Normalize directions, so that their products neither overflow nor underflow."""
    first, second = (p / (norm(p / state.scale) or 1) for p in directions)
    return first, second
