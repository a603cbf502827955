"""Problems whose lower level is the root of a field, and their solutions by SciPy."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import scipy.optimize


class Game(NamedTuple):
    """The functions of one node, the start, and the stacked data.

    What the functions close over is float32, so that they trace in both precisions.
    """

    upper: Callable
    field: Callable
    x: np.ndarray
    y: np.ndarray
    data: Any
    bounds: tuple[float, float] | None = None
    project: Callable | None = None  # (x, y) -> y, if y has a constraint


def market(seed: int = 0, elasticity: float = 1.0, firms: int = 4) -> Game:
    """A leader sets its output, and firms with private costs play a Cournot game.

    With four firms, this is the market of Murphy, Sherali and Soyster (1982),
    Mathematical Programming 24, with their first firm as the leader.
    """
    del seed

    def price(total):
        return (5000 / total) ** (1 / elasticity)

    def loss(x, y, firm):
        cost = 10 * x + 1.2 / 2.2 * 5 * (x / 5) ** (2.2 / 1.2)
        return cost - x * price(x + y.sum())

    def field(x, y, firm):
        row, base, power = firm
        output, total = row @ y, x + y.sum()
        revenue = price(total) * (1 - output / (total * elasticity))
        return firms * row * (base + (abs(output) / 5) ** (1 / power) - revenue)

    data = np.eye(firms), np.linspace(8, 2, firms), np.linspace(1.1, 0.8, firms)
    return Game(loss, field, np.array(20.0), np.full(firms, 20.0), data, (0.1, 150.0))


def _distance(x, y, node):
    return jnp.sum((y - node[3]) ** 2) / 2 + 0.001 * x @ x


def _affine(x, y, node):
    return node[0] @ y - node[1] @ x - node[2]


def linear(seed: int, skew: float, condition: float = 10, size: int = 20) -> Game:
    """A linear field at six nodes, whose skew part is `skew` times its monotonicity."""
    rng = np.random.default_rng(seed)
    axes = np.linalg.qr(rng.normal(size=(size, size)))[0]
    turn = rng.normal(size=(size, size))
    turn = (turn - turn.T) / np.linalg.norm(turn - turn.T, 2)
    own = 0.1 * rng.normal(size=(6, size, size))
    mean = axes * np.geomspace(1, condition, size) @ axes.T + skew * turn
    others = [rng.normal(size=(6, size, *more)) for more in ((8,), (), ())]
    data = mean + own - own.mean(0), *others
    return Game(_distance, _affine, np.zeros(8), np.zeros(size), data)


def players(seed: int, skew: float, spread: float = 1.0) -> Game:
    """A linear game of 20 nodes, each of which knows only its own row of the field.

    The units of their actions differ by up to the factor `spread`.
    """
    game, units = linear(seed, skew, condition=3), np.geomspace(1, spread, 20)
    matrix, coupling, shift, target = (part.mean(0) for part in game.data)
    rows = units[:, None] * matrix * units, units[:, None] * coupling, units * shift
    units, target = np.float32(units), np.float32(target)

    def loss(x, y, node):
        return jnp.sum((units * y - target) ** 2) / 2 + 0.001 * x @ x

    def field(x, y, node):
        return 20 * node[3] * _affine(x, y, node)

    return Game(loss, field, game.x, game.y, (*rows, np.eye(20)))


def soft_q(seed: int, discount: float) -> Game:
    """A bonus for each state steers a soft Q-learner with rewards at four sites."""
    rng = np.random.default_rng(seed)
    moves = rng.dirichlet(np.full(10, 0.2), (10, 3))
    rewards, wanted = rng.normal(size=(4, 10, 3)), rng.normal(size=(10, 3))
    moves, wanted = np.float32(moves), np.float32(wanted)

    def loss(x, q, reward):
        return 0.02 * x @ x - jnp.sum(jax.nn.softmax(q) * wanted)

    def field(x, q, reward):
        return q - (reward + x[:, None] + moves @ jax.nn.logsumexp(q, 1) * discount)

    return Game(loss, field, np.zeros(10), np.zeros((10, 3)), rewards)


def robust(seed: int) -> Game:
    """Tune the ridges of a regression against an adversary that weights five sites."""
    rng = np.random.default_rng(seed)
    truth = rng.normal(size=12) * (np.arange(12) < 4)
    inputs = rng.normal(size=(2, 5, 15, 12))
    noise = rng.normal(size=(2, 5, 15)) * np.linspace(0.5, 1.5, 5)[:, None]
    train, valid = zip(inputs, inputs @ truth + noise, strict=True)

    def error(model, rows):
        return jnp.mean((rows[0] @ model - rows[1]) ** 2)

    def loss(x, y, site):
        return error(y[:12], site[2]) + 0.001 * x @ x

    def payoff(model, weights, x, site):
        own = site[0] @ weights
        return own * error(model, site[1]) - 2 * (own - 1) ** 2 + jnp.exp(x) @ model**2

    def field(x, y, site):
        descent, ascent = jax.grad(payoff, (0, 1))(y[:12], y[12:], x, site)
        return jnp.concatenate([descent, -ascent])

    y = np.concatenate([np.zeros(12), np.ones(5)])
    return Game(loss, field, np.full(12, -1.0), y, (np.eye(5), train, valid))


GAMES = {
    "market, elasticity 1": market,
    "market, elasticity 1.3": functools.partial(market, elasticity=1.3),
    "skew 1": functools.partial(linear, skew=1),
    "skew 5": functools.partial(linear, skew=5),
    "skew 20": functools.partial(linear, skew=20),
    "soft Q, discount 0.9": functools.partial(soft_q, discount=0.9),
    "soft Q, discount 0.99": functools.partial(soft_q, discount=0.99),
    "robust regression": robust,
}
HARDER = {
    "skew 100": functools.partial(linear, skew=100),
    "skew 5, condition 100": functools.partial(linear, skew=5, condition=100),
    "20 players, skew 20": functools.partial(players, skew=20),
    "20 players, units 1 to 100": functools.partial(players, skew=2, spread=100),
    "market of 40 firms": functools.partial(market, firms=40),
}


class Reference:
    """The exact F of a game and its minimizer, by SciPy in float64.

    With a constraint, y is a root of the natural map of the pooled field.
    """

    def __init__(self, game: Game):
        def means(x, y):
            point = x.reshape(game.x.shape), y.reshape(game.y.shape)
            each = (jax.vmap(h, (None, None, 0))(*point, game.data) for h in game[:2])
            f, field = (rows.mean(0) for rows in each)
            if game.project:
                field = point[1] - game.project(point[0], point[1] - field)
            return f.ravel(), field.ravel()

        self._game, self._start = game, game.y.ravel()
        self._parts = jax.jit(
            lambda *at: (means(*at), jax.jacobian(means, (0, 1))(*at))
        )
        self.first = self.exact(game.x)[0]

    @functools.cached_property
    def best(self) -> scipy.optimize.OptimizeResult:
        """The end of a local search from the start."""
        game = self._game
        bounds = game.bounds and [game.bounds] * game.x.size
        return scipy.optimize.minimize(
            self.exact,
            game.x.ravel(),
            jac=True,
            bounds=bounds,
            method="L-BFGS-B",
            options={"ftol": 1e-13, "gtol": 1e-9},
        )

    def exact(self, x: Any) -> tuple[float, np.ndarray]:
        """Return F and its gradient."""

        def parts(y):
            with jax.enable_x64():
                return jax.device_get(self._parts(np.asarray(x, float).ravel(), y))

        def system(y):
            (_, field), (_, (_, jacobian)) = parts(y)
            return field, jacobian

        y = scipy.optimize.root(system, self._start, jac=True).x
        for _ in range(50):  # SciPy may stop early, so Newton's method finishes
            (f, field), ((f_x, f_y), (r_x, r_y)) = parts(y)
            step = np.linalg.solve(r_y, field)
            if np.linalg.norm(step) <= 1e-10 * np.linalg.norm(y) + 1e-14:
                return f[0], f_x[0] - r_x.T @ np.linalg.solve(r_y.T, f_y[0])
            y = y - step
        raise ArithmeticError("Newton's method has found no equilibrium.")

    def share(self, x: Any, least: float | None = None) -> float:
        """Return the part of the decrease to the least F that x reaches."""
        least = self.best.fun if least is None else least
        return (self.first - self.exact(x)[0]) / (self.first - least)
