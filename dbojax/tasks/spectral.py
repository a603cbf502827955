"""Spectral solver (ETDRK4) for stiff equations in one space dimension."""

import functools
import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _check

Function = Callable[[jax.Array], jax.Array]  # of the grid (m,), or of wave numbers (k,)


class Equation(NamedTuple):
    r"""An equation with one coefficient :math:`\nu`, for t from 0 to 1, s in [-1, 1].

    .. math:: v_t = \mathcal L_\nu v + \mathcal D\, g(s, v), \quad u = v + \text{offset}

    where v has the period ``period`` and u is the part over [-1, 1). Both operators are
    given by their symbols, i.e. their factors on :math:`e^{\kappa s}` with
    :math:`\kappa = i k`.
    """

    start: Function  # s -> v(0, s), (m,)
    linear: Callable[[jax.Array, jax.Array], jax.Array]  # (kappa, nu) -> symbol of L
    source: Callable[[jax.Array, jax.Array], jax.Array]  # (s, v) -> g
    operator: Function  # kappa -> symbol of D
    nu: float  # the true coefficient
    guess: float  # start of the search for it
    points: int  # in [-1, 1); with `steps` from 0 to 1 they resolve the solution at nu
    steps: int
    period: int = 2
    offset: float = 0.0


def burgers() -> Equation:
    r"""Burgers' equation, where a sine wave becomes a shock at s = 0.

    .. math::
        u_t + u u_s = \nu u_{ss}, \quad u(0, s) = -\sin \pi s, \quad u(t, \pm 1) = 0

    The initial values are odd and periodic, so the boundary values hold by themselves.
    The width of the shock is about :math:`2 \nu`, so :math:`\nu = 0.01 / \pi` needs at
    least 512 points. With 256 a second coefficient fits the data.

    References:
        Shen et al. (2024), arXiv:2406.14095, eq. 46.
    """
    return Equation(
        start=lambda s: -jnp.sin(jnp.pi * s),
        linear=lambda kappa, nu: nu * kappa**2,
        source=lambda s, v: v**2,
        operator=lambda kappa: -kappa / 2,
        nu=0.01 / math.pi,
        guess=0.05,
        points=720,
        steps=360,
    )


def allen_cahn() -> Equation:
    r"""The Allen-Cahn equation, with the stable state -1 at both ends.

    .. math::
        u_t = \nu u_{ss} + 5 (u - u^3), \quad u(0, s) = s^2 \cos \pi s, \quad
        u(t, \pm 1) = -1

    The periodic continuation of the initial values has a kink at the ends, and
    diffusion would change the boundary values by some hundredths. So v = u + 1 is
    continued to s in [1, 3) as an odd function around s = 1, which is zero at both
    ends.

    References:
        Shen et al. (2024), arXiv:2406.14095, eq. 47; the continuation is ours.
    """

    def start(s):
        mirrored = jnp.where(s < 1, s, 2 - s)
        return jnp.where(s < 1, 1, -1) * (mirrored**2 * jnp.cos(jnp.pi * mirrored) + 1)

    def source(s, v):
        return 5 * (jnp.where(s < 1, 3, -3) * v**2 - v**3)

    return Equation(
        start=start,
        linear=lambda kappa, nu: nu * kappa**2 - 10,
        source=source,
        operator=jnp.ones_like,
        nu=0.001,
        guess=0.01,
        points=288,
        steps=180,
        period=4,
        offset=-1.0,
    )


def kdv() -> Equation:
    r"""The Korteweg-de Vries equation, where a cosine wave splits into solitons.

    .. math:: u_t + u u_s + \nu u_{sss} = 0, \quad u(0, s) = \cos \pi s

    with periodic boundaries. The misfit to the solution at :math:`\nu = 0.0025` has
    further local minima below 0.0012.

    References:
        Shen et al. (2024), arXiv:2406.14095, eq. 48.
    """
    return Equation(
        start=lambda s: jnp.cos(jnp.pi * s),
        linear=lambda kappa, nu: -nu * kappa**3,
        source=lambda s, v: v**2,
        operator=lambda kappa: -kappa / 2,
        nu=0.0025,
        guess=0.005,
        points=288,
        steps=360,
    )


def grid(points: int, period: int = 2) -> jax.Array:
    """Grid from -1 to ``period - 1``, with ``points`` points in [-1, 1)."""
    return -1 + 2 * jnp.arange(points * period // 2) / points


def solve(
    equation: Equation,
    nu: jax.Array | float,
    points: int | None = None,
    steps: int | None = None,
    frames: int = 1,
    dealias: bool = True,
) -> jax.Array:
    r"""Solve an equation at equidistant times from 0 to 1 and points in [-1, 1).

    The Fourier coefficients take fourth-order exponential Runge-Kutta steps (ETDRK4).
    The linear part is integrated exactly, so the step may be large for any :math:`\nu`.
    It is limited by the waves: :math:`\max |u|` ``points`` must be below 2.5 ``steps``.
    JAX must run in float64, since the coefficients of the steps cancel in float32.

    Args:
        equation: e.g. :func:`burgers`.
        nu: its coefficient, a scalar; may be traced and differentiated.
        points: in [-1, 1), an even number; by default that of the equation.
        steps: from 0 to 1, a multiple of ``frames``; by default that of the equation.
        frames: number of returned states after the first.
        dealias: whether the source acts on the lower two thirds of the modes only,
            which removes the aliases of squares.

    Returns:
        u of shape ``(frames + 1, points)``; NaN where the equation is ill posed, e.g.
        for negative diffusion.

    References:
        Kassam and Trefethen (2005), doi:10.1137/S1064827502410633, eq. 2.5, 2.6, 3.1.
    """
    _check.that(
        jnp.result_type(float) == jnp.float64,
        "The solver needs float64. Call it inside `with jax.enable_x64(True):`.",
    )
    points = equation.points if points is None else points
    steps = equation.steps if steps is None else steps
    solved = functools.partial(_solve, equation, points, steps, frames, dealias)
    # A TPU has no FFT in double precision.
    single, double = (functools.partial(solved, t) for t in (np.float32, np.float64))
    return jax.lax.platform_dependent(
        jnp.asarray(nu, float), tpu=single, default=double
    )


def _solve(
    equation: Equation,
    points: int,
    steps: int,
    frames: int,
    dealias: bool,
    dtype: type,
    nu: jax.Array,
) -> jax.Array:
    """Compute :func:`solve` in the arithmetic of ``dtype``."""
    h, s = 1 / steps, grid(points, equation.period).astype(dtype)
    size = s.size
    modes = np.arange(size // 2 + 1)
    kappa = 1j * jnp.asarray(2 * np.pi / equation.period * modes, dtype)
    symbol = equation.linear(kappa, nu.astype(dtype))
    # The highest mode of an even grid has no derivative, so it is always dropped.
    kept = modes < size * (1 / 3 if dealias else 1 / 2)
    operator = jnp.where(kept, equation.operator(kappa), 0)
    at_rest = equation.start(s)

    def source(coefficients):
        v = jnp.fft.irfft(coefficients, size)
        return operator * jnp.fft.rfft(equation.source(s, v))

    step = etdrk4(h * symbol, lambda v: h * source(v))

    def frame(v, _):
        v = jax.lax.scan(lambda v, _: (step(v), None), v, length=steps // frames)[0]
        return v, jnp.fft.irfft(v, size)[:points]

    _, later = jax.lax.scan(frame, jnp.fft.rfft(at_rest), length=frames)
    values = jnp.concatenate([at_rest[None, :points], later])
    return values.astype(nu.dtype) + equation.offset


def etdrk4(
    linear: jax.Array, nonlinear: Callable[[jax.Array], jax.Array], nodes: int = 32
) -> Callable[[jax.Array], jax.Array]:
    r"""Build a step of :math:`v' = L v + N(v)` with a diagonal L, exact for N = 0.

    .. math::
        a &= e^{z/2} v + q N(v), \quad b = e^{z/2} v + q N(a), \quad
        c = e^{z/2} a + q (2 N(b) - N(v)) \\
        v &\leftarrow e^z v + f_1 N(v) + 2 f_2 (N(a) + N(b)) + f_3 N(c)

    Args:
        linear: z = h L, ``(k,)``.
        nonlinear: h N.
        nodes: number of points on a circle around each z, over which q and f are
            averaged, since their formulas cancel at z itself.

    Returns:
        The function ``v -> v`` of one step of length h.
    """
    turns = (np.arange(nodes) + 0.5) / nodes
    circle = jnp.exp(1j * jnp.asarray(2 * np.pi * turns, linear.real.dtype))
    w = linear[:, None] + circle[None, :]
    e = jnp.exp(w)
    whole, half = jnp.exp(linear), jnp.exp(linear / 2)
    q = jnp.mean((jnp.exp(w / 2) - 1) / w, 1)
    f1 = jnp.mean((-4 - w + e * (4 - 3 * w + w**2)) / w**3, 1)
    f2 = jnp.mean((2 + w + e * (w - 2)) / w**3, 1)
    f3 = jnp.mean((-4 - 3 * w - w**2 + e * (4 - w)) / w**3, 1)

    def step(v):
        at_v = nonlinear(v)
        a = half * v + q * at_v
        at_a = nonlinear(a)
        at_b = nonlinear(half * v + q * at_a)
        at_c = nonlinear(half * a + q * (2 * at_b - at_v))
        return whole * v + f1 * at_v + 2 * f2 * (at_a + at_b) + f3 * at_c

    return step
