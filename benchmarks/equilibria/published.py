"""Problems with a constraint on y and a published optimum.

The problems and their optima are those of two collections: MacMPEC, by S. Leyffer, and
BOLIB, by S. Zhou, A. Zemkoho and A. Tin. The starts and the split into nodes are ours.
In a market, each firm is a node. Elsewhere, four nodes add private offsets with a zero
mean to the field, so the pooled problem is the published one. A seed draws the offsets,
or the firms' first outputs.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from benchmarks.equilibria.games import Game, market


def _offsets(seed: int, size: int) -> np.ndarray:
    noise = np.random.default_rng(seed).normal(size=(4, size))
    return noise - noise.mean(0)


def _positive(x, y):
    return jnp.maximum(y, 0)


def gnash(seed: int, capacity: float, elasticity: float) -> Game:
    """The `market`, whose firms have capacities and linear marginal costs."""

    def field(x, y, firm):
        row, base, power = firm
        output, total = row @ y, x + y.sum()
        price = (5000 / total) ** (1 / elasticity)
        revenue = price * (1 - output / (total * elasticity))
        return row * (base + 5 ** (-1 / power) * output - revenue)

    def project(x, y):
        return jnp.clip(y, 0, capacity)

    loss, _, _, _, data, *_ = market(elasticity=elasticity)
    y = capacity * np.random.default_rng(seed).uniform(0.3, 0.7, 4)
    return Game(loss, field, np.array(capacity / 5), y, data, (1e-3, capacity), project)


def outrata(seed: int, weights: tuple[int, int, int]) -> Game:
    """A complementarity problem whose last two entries of y are multipliers."""

    def loss(x, y, offset):
        a, b, c = weights
        rest = a * (y[2] - 1) ** 2 + b * (y[3] - 1) ** 2 + c * x**2
        return ((y[0] - 3) ** 2 + (y[1] - 4) ** 2 + rest) / 2

    def field(x, y, offset):
        p, q, m, n = y
        rows = [
            (1 + 0.2 * x + 2 * n) * p - 3 - 1.333 * x - 0.333 * m,
            (1 + 0.1 * x + 2 * n) * q - x + m,
            0.333 * p - q + 1 - 0.1 * x,
            9 + 0.1 * x - p * p - q * q,
        ]
        return jnp.stack(rows) + offset

    x, y = np.zeros(()), np.zeros(4)
    return Game(loss, field, x, y, _offsets(seed, 4), (0.0, 10.0), _positive)


def outrata1990(seed: int) -> Game:
    """A quadratic g on a polyhedron, whose two inequalities have multipliers in y."""
    hessian = np.float32([[1, -2], [-2, 5]])
    sides = np.float32([[-0.333, 1], [1, -0.333]])

    def loss(x, y, offset):
        return 0.1 * x @ x + ((y[0] - 3) ** 2 + (y[1] - 4) ** 2) / 2 - 12.5

    def field(x, y, offset):
        gradient = hessian @ y[:2] - x + sides.T @ y[2:]
        return jnp.concatenate([gradient, 2 - sides @ y[:2]]) + offset

    x, y = np.full(2, 0.1), np.zeros(4)
    return Game(loss, field, x, y, _offsets(seed, 4), None, _positive)


def gauvin(seed: int) -> Game:
    """The bound on y moves with x, and is active at the start."""
    return Game(
        upper=lambda x, y, offset: x**2 + (y[0] - 10) ** 2,
        field=jax.grad(lambda x, y, offset: (x + 2 * y[0] - 30) ** 2 + offset @ y, 1),
        x=np.array(13.0),
        y=np.zeros(1),
        data=_offsets(seed, 1),
        bounds=(0.0, 15.0),
        project=lambda x, y: jnp.clip(y, 0, 20 - x),
    )


def nash1(seed: int) -> Game:
    """A game of two players, whose bounds move with x."""
    matrix, shift = np.float32([[2, 8 / 3], [1.25, 2]]), np.float32([34, 24.25])
    return Game(
        upper=lambda x, y, offset: jnp.sum((x - y) ** 2) / 2,
        field=lambda x, y, offset: matrix @ y - shift + offset,
        x=np.full(2, 10.0),
        y=np.zeros(2),
        data=_offsets(seed, 2),
        bounds=(0.0, 10.0),
        project=lambda x, y: jnp.minimum(y, 15 - x[::-1]),
    )


def desilva(seed: int) -> Game:
    """The bounds on both entries of y end weakly active."""
    return Game(
        upper=lambda x, y, offset: jnp.sum(x * x - 2 * x + y * y),
        field=jax.grad(lambda x, y, offset: jnp.sum((y - x) ** 2) + offset @ y, 1),
        x=np.array([0.1, 1.9]),
        y=np.ones(2),
        data=_offsets(seed, 2),
        bounds=(0.0, 2.0),
        project=lambda x, y: jnp.clip(y, 0.5, 1.5),
    )


def jr2(seed: int) -> Game:
    """From the left, F looks stationary at x = 0."""
    return Game(
        upper=lambda x, y, offset: (y[0] - 1) ** 2 + x**2,
        field=lambda x, y, offset: y - x + offset,
        x=np.array(-1.0),
        y=np.zeros(1),
        data=_offsets(seed, 1),
        project=_positive,
    )


def hatz(seed: int) -> Game:
    """The optimum is a sharp kink."""

    def g(x, y, offset):
        return (x - y[0]) ** 2 + y[1] ** 2 + offset @ y

    return Game(
        upper=lambda x, y, offset: 2 * y[0] + y[1] - x,
        field=jax.grad(g, 1),
        x=np.array(2.0),
        y=np.ones(2),
        data=_offsets(seed, 2),
        project=_positive,
    )


_with = functools.partial
# The function of the seed, the collection, and its least F.
PUBLISHED = {
    "gnash10": (_with(gnash, capacity=150.0, elasticity=1.0), "MacMPEC", -230.823),
    "gnash15": (_with(gnash, capacity=50.0, elasticity=1.0), "MacMPEC", -354.699),
    "gnash17": (_with(gnash, capacity=30.0, elasticity=1.3), "MacMPEC", -90.7491),
    "gnash19": (_with(gnash, capacity=20.0, elasticity=1.7), "MacMPEC", -6.11671),
    "outrata31": (_with(outrata, weights=(0, 0, 0)), "MacMPEC", 3.2077),
    "outrata32": (_with(outrata, weights=(1, 0, 0)), "MacMPEC", 3.4494),
    "outrata34": (_with(outrata, weights=(1, 1, 1)), "MacMPEC", 6.59268),
    "gauvin": (gauvin, "MacMPEC", 20.0),
    "nash1": (nash1, "MacMPEC", 0.0),
    "jr2": (jr2, "MacMPEC", 0.5),
    "desilva": (desilva, "both", -1.0),
    "outrata1990": (outrata1990, "BOLIB", -8.92),
    "hatz": (hatz, "BOLIB", 0.0),
}
