"""Six textbook problems for the rule of the "+" forms."""

import jax
import jax.numpy as jnp
import numpy as np

from benchmarks.problems.case import Case, logistic, owners, split, squared

# name: F(x0), F*
REFERENCE = {
    "smoother": (0.120639479, 0.00744799418),
    "inverse_control": (0.273858445, 0.00227819978),
    "ratings": (0.678152807, 0.634081971),
    "truss": (973.114102, 561.44696),
    "covariate_shift": (2.06238572, 0.121891141),
    "spline_knots": (16.7417665, 1.60299408),
}


def smoother(rng):
    """textbook (Barratt, Boyd 2020): log precisions of sensors and dynamics."""
    path = np.cumsum(np.cumsum(0.1 * rng.normal(size=40)))
    noise = np.array([0.2, 0.5, 1.0, 3.0])[:, None, None] * rng.normal(size=(4, 1, 40))

    def upper(x, y, fixes):
        return jnp.mean((y - fixes[0]) ** 2)

    def lower(x, y, batch):
        misfit = jnp.exp(x["sensors"][batch[0][0]]) * jnp.sum((y - batch[1][0]) ** 2)
        return misfit + jnp.exp(x["dynamics"]) * jnp.sum(jnp.diff(y, 2) ** 2)

    data = path + 0.05 * rng.normal(size=(4, 1, 40)), (owners(4), path + noise)
    x0 = {"sensors": np.zeros(4), "dynamics": np.array(0.0)}
    return Case(upper, lower, x0, np.zeros(40), data)


def inverse_control(rng):
    """textbook (inverse LQR): two log cost weights, from noisy demonstrations."""
    speed = 0.2 * np.tril(np.ones((20, 20)))

    def cost(weights, controls, start):
        states = start + speed @ speed @ controls, speed @ controls
        tracking = sum(w * s @ s for w, s in zip(weights, states, strict=True))
        return (tracking + controls @ controls) / 2

    starts, position = np.linspace(0.5, 1.5, 5)[:, None], speed @ speed
    hessian = 8 * position.T @ position + 0.5 * speed.T @ speed + np.eye(20)
    shown = -np.linalg.solve(hessian, 8 * position.sum(0))

    def upper(x, y, shown):
        return jnp.mean((y - shown[0]) ** 2)

    def lower(x, y, start):
        return cost(jnp.exp(x), y, start[0])

    data = shown + 0.05 * rng.normal(size=(5, 1, 20)), starts
    return Case(upper, lower, np.array([-1.0, 1.0]), np.zeros(20), data)


def ratings(rng):
    """textbook (Bradley-Terry, Dixon-Coles): log rate of forgetting and log ridge."""
    now, drift = rng.normal(size=(2, 12))

    def games(size, oldest):
        teams = np.eye(12)[rng.integers(12, size=(2, 4, size))]
        pairs, age = teams[0] - teams[1], rng.uniform(0, oldest, (4, size))
        lead = pairs @ now + 0.4 * age * (pairs @ drift)
        return pairs, (lead + rng.logistic(size=age.shape) > 0).astype(int), age

    def lower(x, y, batch):
        losses = jax.nn.softplus((1 - 2 * batch[1]) * (batch[0] @ y))
        weights = jnp.exp(-jnp.exp(x[0]) * batch[2])
        return jnp.mean(weights * losses) + jnp.exp(x[1]) * y @ y

    data = games(100, 0.1), games(300, 10)
    return Case(logistic, lower, np.array([-3.0, -3.0]), np.zeros(12), data, 64)


def truss(rng):
    """textbook (minimum compliance): shares of material of a cantilever's 20 bars."""
    joints = np.array([(i, j) for i in range(5) for j in range(2)], float)
    pairs = [(a, b) for b in range(2, 10) for a in range(b) if b // 2 - a // 2 < 2]
    strain = np.zeros((len(pairs), 10, 2))
    for row, (a, b) in zip(strain, pairs, strict=True):
        row[b] = (joints[b] - joints[a]) / np.sum((joints[b] - joints[a]) ** 2)
        row[a] = -row[b]
    strain = strain[:, 2:].reshape(len(pairs), 16)
    loads = 0.05 * rng.normal(size=(4, 1, 16)) - np.eye(16)[13]

    def upper(x, y, load):
        return load[0] @ y

    def lower(x, y, load):
        return (jax.nn.softmax(x) + 1e-3) @ (strain @ y) ** 2 / 2 - load[0] @ y

    return Case(upper, lower, np.zeros(len(pairs)), np.zeros(16), (loads, loads))


def covariate_shift(rng):
    """textbook (Shimodaira 2000): log-linear importance weights for a wrong model."""

    def rows(center, spread):
        a = (
            center
            + spread * rng.normal(size=(6, 80, 3))
            + 0.2 * rng.normal(size=(6, 1, 3))
        )
        b = np.sin(1.5 * a).sum(-1) + 0.1 * rng.normal(size=(6, 80))
        return np.concatenate([a, np.ones((6, 80, 1))], -1), b

    def lower(x, y, batch):
        a = batch[0][:, :3]
        weights = jax.nn.sigmoid(a @ x["linear"] + a**2 @ x["square"])
        return jnp.mean(weights * (batch[0] @ y - batch[1]) ** 2) + 1e-4 * y @ y

    x0 = {"linear": np.zeros(3), "square": np.zeros(3)}
    return Case(squared, lower, x0, np.zeros(4), (rows(0.8, 0.3), rows(0.0, 1.0)), 32)


def spline_knots(rng):
    """textbook (free-knot splines): five smoothed hinges over hours of the day."""
    hours = rng.uniform(0, 24, 400)
    demand = np.interp(hours, [0, 5, 8, 15, 19, 24], [20, 18, 45, 35, 60, 25])
    data = split(rng, hours, demand + rng.normal(size=400), 4, by=hours)

    def upper(x, y, batch):
        hinges = jax.nn.softplus(2 * (batch[0][:, None] - x)) / 2
        return jnp.mean((y[0] + y[1] * batch[0] + hinges @ y[2:] - batch[1]) ** 2)

    def lower(x, y, batch):
        return upper(x, y, batch) + 1e-4 * y @ y

    return Case(upper, lower, np.linspace(3, 21, 5), np.zeros(7), data)
