"""Eighteen problems on which the defaults of `dbo.minimize` were chosen."""

import jax
import jax.numpy as jnp
import numpy as np
from sklearn import datasets

from benchmarks.problems.case import (
    Case,
    logistic,
    multinomial,
    owners,
    penalized,
    split,
    squared,
)

# name: F(x0), F*
REFERENCE = {
    "ridge_scalar": (5487.89158, 2978.06252),
    "cancer_std": (0.330392973, 0.0646162411),
    "cancer_raw": (0.167426482, 0.069201134),
    "wine_raw": (0.332600606, 0.0223888379),
    "diabetes_raw": (3012.61547, 2942.70246),
    "kernel_scale": (0.529447842, 0.052419719),
    "distillation": (2.31342755, 1.85784639),
    "tv_weight": (0.348089395, 0.0700300302),
    "duopoly": (-2562.5, -3266.66667),
    "macal_hurter": (203401.022, 81.3500911),
    "tolls_box": (-2251.76856, -5920.57023),
    "poisson": (0.0986384237, 8.69204657e-05),
    "reward_design": (0.220586509, 0.00383653199),
    "node_weights": (0.527108285, 0.412699716),
    "mlp_decay": (0.330092282, 0.322609275),
    "imaml": (7.11266803, 0.474515508),
    "elastic_net": (32223.4857, 2.03224262),
    "springs_si": (0.000895783635, 1.88786895e-07),
}


def ridge_scalar(rng):
    """google/jaxopt, ridge_reg_implicit_diff: rows of length 1, log strength from 1."""
    a, b = datasets.load_diabetes(return_X_y=True)
    data = split(rng, a / np.linalg.norm(a, axis=1, keepdims=True), b - b.mean(), 4)
    lower = penalized(lambda *args: squared(*args) / 2)
    return Case(squared, lower, np.array(1.0), np.zeros(10), data)


def cancer_std(rng):
    """benchopt/benchmark_bilevel, ijcnn1: per-feature exp(x); standardized table."""
    a, b = datasets.load_breast_cancer(return_X_y=True)
    data = split(rng, (a - a.mean(0)) / a.std(0), b, 4)
    return Case(logistic, penalized(logistic), np.zeros(30), np.zeros(30), data, 16)


def cancer_raw(rng):
    """As cancer_std, with raw columns and full batches."""
    data = split(rng, *datasets.load_breast_cancer(return_X_y=True), 4)
    return Case(logistic, penalized(logistic), np.zeros(30), np.zeros(30), data)


def wine_raw(rng):
    """As cancer_raw, with three classes."""
    data = split(rng, *datasets.load_wine(return_X_y=True), 4)
    lower = penalized(multinomial)
    return Case(multinomial, lower, np.zeros(13), np.zeros((13, 3)), data)


def diabetes_raw(rng):
    """As cancer_raw, with least squares."""
    data = split(rng, *datasets.load_diabetes(return_X_y=True, scaled=False), 5)
    return Case(squared, penalized(squared), np.zeros(10), np.zeros(10), data)


def kernel_scale(rng):
    """textbook (Pedregosa 2016): log length scale and ridge of RBF regression."""
    t, centers = rng.uniform(0, 10, 240), np.linspace(0, 10, 40)
    data = split(rng, t, np.sin(3 * t) + 0.2 * rng.normal(size=240), 6, by=t)

    def upper(x, y, batch):
        distance = (batch[0][:, None] - centers) / jnp.exp(x["length"])
        return squared(x, y, (jnp.exp(-(distance**2) / 2), batch[1]))

    def lower(x, y, batch):
        return upper(x, y, batch) + jnp.exp(x["ridge"]) * y @ y

    x0 = {"length": np.array(0.0), "ridge": np.log(1e-2)}
    return Case(upper, lower, x0, np.zeros(40), data)


def distillation(rng):
    """google/jaxopt, plot_dataset_distillation: x0 = normal / pixels, y0 = 1."""
    a, b = datasets.load_digits(return_X_y=True)
    a = a.reshape(-1, 4, 2, 4, 2).mean((2, 4)).reshape(-1, 16) / 16

    def lower(x, y, batch):
        return multinomial(x, y, (x, np.arange(10))) + 0.05 * jnp.sum(y**2)

    x0 = rng.normal(size=(10, 16)) / 16
    return Case(multinomial, lower, x0, np.ones((16, 10)), split(rng, a, b, 5), 32)


def tv_weight(rng):
    """textbook (Kunisch, Pock 2013): weight of smoothed TV; a signal a node."""
    clean = np.repeat(rng.uniform(size=(4, 1, 4)), 10, -1)
    noise = np.linspace(0.05, 0.2, 4)[:, None, None] * rng.normal(size=clean.shape)

    def upper(x, y, batch):
        return jnp.sum((y[batch[0]] - batch[1]) ** 2) / 2

    def lower(x, y, batch):
        variation = jnp.sqrt(jnp.diff(y[batch[0]]) ** 2 + 1e-4).sum()
        return upper(x, y, batch) + x * variation

    data = (owners(4), clean), (owners(4), clean + noise)
    y0 = (clean + noise)[:, 0]
    return Case(upper, lower, np.array(1e-3), y0, data, bounds=(0, 30))


def duopoly(rng):
    """BOLIB, HendersonQuandt1958: x from 50 to 93.3; its bounds are inactive."""
    markets = 100 + np.linspace(-30, 30, 4)[:, None]

    def upper(x, y, market):
        return x * (5 - market.mean() + (x + y) / 2)

    def lower(x, y, market):
        return y * (y + x / 2 - market.mean())

    data = markets, markets
    return Case(upper, lower, np.array(50.0), np.array(0.0), data, bounds=(0, 200))


def macal_hurter(rng):
    """BOLIB, MacalHurter1997: x from 1 to 10.02; nodes have coefficients ± 20 %."""
    factors = np.linspace(0.8, 1.2, 4)[:, None]

    def upper(x, y, factor):
        return (x - factor.mean()) ** 2 + (y - 1) ** 2

    def lower(x, y, factor):
        return y**2 / 2 + (500 * factor.mean() - 50 * x) * y

    return Case(upper, lower, np.array(1.0), np.array(1.0), (factors, factors))


def tolls_box(rng):
    """textbook (Beckmann, BPR): revenue of tolls in cents, clipped to 0..200."""
    minutes, capacity = (
        np.array([10, 14, 18, 22, 25]),
        np.array([6, 8, 10, 9, 12]) * 100,
    )
    days = rng.uniform([30, 15], [45, 25], (6, 1, 2))  # a trip's worth; cents a minute

    def upper(x, y, day):
        return -jnp.clip(x, 0, 200) @ y / 100

    def lower(x, y, day):  # y is in vehicles an hour
        worth, cents = day.mean(0)
        time = minutes @ (y + 0.03 * capacity * jnp.abs(y / capacity) ** 5)
        benefit = worth * y.sum() - 0.005 * y @ y - 0.0005 * y.sum() ** 2
        return time + jnp.clip(x, 0, 200) @ y / cents - benefit

    x0 = np.full(5, 50.0)
    return Case(upper, lower, x0, np.zeros(5), (days, days), bounds=(1e-6, 200 - 1e-6))


def poisson(rng):
    """textbook: 8 log conductivities of a rod of 32 cells; a node senses a quarter."""
    slope = 32 * np.diff(np.eye(33), axis=0)[:, 1:-1]
    true = np.repeat(np.exp(0.7 * rng.normal(size=8)), 4)
    loads = rng.uniform(0, 20, (4, 1, 31))
    heat = np.linalg.solve(slope.T @ (true[:, None] * slope), loads.mean((0, 1)))
    where = np.arange(1, 29).reshape(4, 7)
    sensors = where, heat[where] + 0.01 * rng.normal(size=where.shape)

    def upper(x, y, batch):
        return jnp.mean((y[batch[0]] - batch[1]) ** 2) + 1e-5 * x @ x

    def lower(x, y, load):
        return (jnp.repeat(jnp.exp(x), 4) @ (slope @ y) ** 2 / 2 - load[0] @ y) / 32

    return Case(upper, lower, np.zeros(8), np.zeros(31), (sensors, loads))


def reward_design(rng):
    """textbook (dual of an entropy-regularized MDP): a bonus steers the occupancy."""
    moves = rng.dirichlet(np.full(12, 0.2), (12, 3))
    reward, starts = rng.uniform(size=(12, 3)), rng.dirichlet(np.full(12, 0.3), (4, 1))
    wishes = rng.normal(size=12) + rng.normal(size=(4, 1, 12))

    def logits(x, y):
        return (reward + x + 0.9 * moves @ y - y[:, None]) / 0.2

    def upper(x, y, wish):
        occupancy = jax.nn.softmax(logits(x, y), axis=(0, 1)).sum(1)
        return -wish[0] @ occupancy + 0.05 * jnp.sum(x**2)

    def lower(x, y, start):
        return 0.1 * start[0] @ y + 0.2 * jax.nn.logsumexp(logits(x, y)) + 1e-3 * y @ y

    return Case(upper, lower, np.zeros((12, 3)), np.zeros(12), (wishes, starts))


def node_weights(rng):
    """textbook (federated node weighting): a softmax over 8 nodes, 3 corrupt."""
    a = rng.normal(size=(2, 8, 60, 10)) + 0.5 * rng.normal(size=(8, 1, 10))
    b = (a @ rng.normal(size=10) + rng.logistic(size=(2, 8, 60)) > 0).astype(int)
    flips = np.array([0, 0.9, 0, 0, 0.5, 0, 0.3, 0])[:, None] > rng.uniform(
        size=(8, 60)
    )

    def lower(x, y, batch):
        weight = 8 * jax.nn.softmax(x)[batch[2][0]]
        return weight * logistic(x, y, batch) + 1e-3 * y @ y

    data = (a[0], b[0]), (a[1], b[1] ^ flips, owners(8, 60))
    return Case(logistic, lower, np.zeros(8), np.zeros(10), data, 16)


def mlp_decay(rng):
    """textbook (Lorraine et al. 2020): log weight decay for each leaf of a tanh MLP."""
    data = split(rng, *datasets.make_moons(240, noise=0.25, random_state=0), 4)

    def upper(x, y, batch):
        return logistic(x, y["v"], (jnp.tanh(batch[0] @ y["w"] + y["b"]), batch[1]))

    def lower(x, y, batch):
        return upper(x, y, batch) + sum(jnp.exp(x[k]) * jnp.sum(y[k] ** 2) for k in y)

    w, v = rng.normal(size=(2, 8)) / 2**0.5, rng.normal(size=8) / 8**0.5
    y0 = {"w": w, "b": np.zeros(8), "v": v}
    return Case(upper, lower, dict.fromkeys(y0, np.log(1e-2)), y0, data, convex=False)


def imaml(rng):
    """prolearner/hypertorch, iMAML: proximal weight 2; linear tasks, a small x0."""
    tasks = rng.normal(size=12) + 0.3 * rng.normal(size=(8, 12))

    def shots(size):
        a = rng.normal(size=(8, size, 12))
        b = np.einsum("nsd,nd->ns", a, tasks) + 0.1 * rng.normal(size=(8, size))
        return a, b, owners(8, size)

    def upper(x, y, batch):
        return squared(x, y[batch[2][0]], batch)

    def lower(x, y, batch):
        return upper(x, y, batch) + jnp.sum((y[batch[2][0]] - x) ** 2)

    x0 = 0.01 * rng.normal(size=12)
    return Case(upper, lower, x0, np.tile(x0, (8, 1)), (shots(15), shots(5)))


def elastic_net(rng):
    """QB3/sparse-ho, plot_held_out_enet: logs of (0.3, 0.1) alpha_max; smooth |y|."""
    data = split(rng, *datasets.make_regression(160, 100, noise=1, random_state=42), 4)
    largest = np.abs(np.einsum("nsd,ns->d", *data[1])).max() / 80

    def lower(x, y, batch):
        norms = jnp.array([jnp.sqrt(y**2 + 1e-2).sum(), y @ y / 2])
        return squared(x, y, batch) / 2 + jnp.exp(x) @ norms

    x0 = np.log(largest * np.array([0.3, 0.1]))
    return Case(squared, lower, x0, np.zeros(100), data)


def springs_si(rng):
    """textbook (SI calibration): stiffness from 500 N/m, length from 0.02 m."""
    forces = np.array([2.0, 5.0, 10.0, 20.0])[:, None]  # a node pulls its own chain
    seen = np.cumsum(0.03 + forces / np.array([300, 800, 450]), 1)
    seen = seen[:, None] + 5e-4 * rng.normal(size=(4, 5, 3))

    def upper(x, y, batch):
        return jnp.mean((y[batch[0]] - batch[1]) ** 2)

    def lower(x, y, batch):
        ends = y[batch[0][0]]
        stretch = jnp.diff(ends, prepend=0.0) - x["length"]
        return x["stiffness"] @ stretch**2 / 2 - batch[1][0] * ends[-1]

    x0 = {"stiffness": np.full(3, 500.0), "length": np.array(0.02)}
    data = (owners(4, 5), seen), (owners(4), forces)
    return Case(upper, lower, x0, np.zeros((4, 3)), data, bounds=(1e-3, 1e4))
