"""Six problems with ill-conditioned, noisy or node-specific lower levels.

The first three read LIBSVM data sets, which `dbojax.data.load` may download.
"""

import jax
import jax.numpy as jnp
import numpy as np
from scipy import sparse, spatial

from benchmarks.problems.case import Case, owners, split
from dbojax.data import load

# name: F(x0), F*
REFERENCE = {
    "imbalance_w8a": (0.974248692, 0.35755159),
    "representation": (0.515030909, 0.328584054),
    "label_propagation": (1.05133539, 0.227596999),
    "markowitz": (0.000282742086, -0.0156362667),
    "tariff_caps": (3.84345745, 3.52859235),
    "truss_sizing": (403.24292, 273.245511),
}


def libsvm(rng, name, size):
    a, b, *_ = load(name)[0]
    rows = rng.permutation(len(b))[:size]
    return sparse.csr_array(a[rows], dtype=float).toarray(), b[rows].astype(int)


def norm2(tree):
    return sum(jnp.sum(leaf**2) for leaf in jax.tree.leaves(tree))


def imbalance_w8a(rng):
    """w8a, 3 % positive: class weights and logit offsets for a balanced loss."""
    a, b = libsvm(rng, "w8a", 6000)
    data = split(rng, np.c_[a, np.ones(len(a))], b, 6, by=a.sum(1))
    share = data[0][1].mean()

    def upper(x, y, batch):
        losses = jax.nn.softplus((1 - 2 * batch[1]) * (batch[0] @ y))
        weights = jnp.where(batch[1] == 1, 0.5 / share, 0.5 / (1 - share))
        return jnp.mean(weights * losses) + 1e-3 * norm2(x)

    def lower(x, y, batch):
        a, b = batch
        losses = jax.nn.softplus((1 - 2 * b) * (a @ y + x["offset"][b]))
        return jnp.mean(jnp.exp(x["weight"])[b] * losses) + 5e-4 * y @ y

    x0 = {"offset": np.zeros(2), "weight": np.zeros(2)}
    return Case(upper, lower, x0, np.zeros(301), data, 128)


def representation(rng):
    """a9a: x is a tanh layer of 8 units, y the logistic head."""
    data = split(rng, *libsvm(rng, "a9a", 4000), 10)

    def loss(x, y, batch):
        logits = jnp.tanh(batch[0] @ x["w"] + x["b"]) @ y["w"] + y["b"]
        return jnp.mean(jax.nn.softplus((1 - 2 * batch[1]) * logits))

    def upper(x, y, batch):
        return loss(x, y, batch) + 5e-3 * norm2(x)

    def lower(x, y, batch):
        return loss(x, y, batch) + 5e-3 * norm2(y)

    x0 = {"w": rng.normal(size=(123, 8)) / 123**0.5, "b": np.zeros(8)}
    return Case(upper, lower, x0, {"w": np.zeros(8), "b": np.array(0.0)}, data, 32)


def label_propagation(rng):
    """Mushrooms, 600 vertices: log weights of six nearest-neighbor graphs."""
    a, b = libsvm(rng, "mushrooms", 600)
    near = []
    for view in np.array_split(a + 0.01 * rng.normal(size=a.shape), 6, axis=1):
        near.append(np.argsort(spatial.distance.cdist(view, view))[:, 1:6])
    near, rows = np.stack(near, 1), np.argsort(b + rng.normal(size=600)).reshape(4, 150)
    rows = rng.permuted(rows, axis=1)
    known = (np.arange(150) < np.array([8, 15, 25, 40])[:, None]).astype(float)

    def upper(x, y, batch):
        return jnp.mean((y[batch[0]] - batch[1]) ** 2) + 1e-3 * x @ x

    def lower(x, y, batch):
        own, neighbours, label, mask = batch
        rough = jnp.mean((y[own][:, None, None] - y[neighbours]) ** 2, 2) @ jnp.exp(x)
        return jnp.sum(mask * (y[own] - label) ** 2 + rough + 1e-4 * y[own] ** 2)

    signs = 2.0 * b[rows] - 1
    data = (rows[:, 90:], signs[:, 90:]), (rows, near[rows], signs * known, known)
    return Case(upper, lower, np.zeros(6), np.zeros(600), data)


def markowitz(rng):
    """Markowitz, one regime per node: log risk aversion and four sector shrinkages."""
    sector, beta = np.repeat(np.arange(4), 10), rng.uniform(0.5, 1.5, 40)
    mean = 0.005 * beta + np.array([0.001, 0.003, 0.006, 0.01])[sector] * rng.normal(
        size=40
    )
    shocks = 0.04 * rng.normal(size=(2, 5, 48, 1)) * beta
    shocks += 0.02 * rng.normal(size=(2, 5, 48, 4))[..., sector]
    shocks += rng.uniform(0.03, 0.1, 40) * rng.normal(size=shocks.shape)
    returns = mean + np.linspace(0.6, 1.6, 5)[:, None, None] * shocks

    def upper(x, y, r):
        return jnp.mean(jnp.expm1(-5 * r @ y)) / 5 + 1e-5 * norm2(x)

    def lower(x, y, r):
        shrink = jnp.exp(x["shrink"])[sector] @ (y - 1 / 40) ** 2
        risk = jnp.exp(x["aversion"]) * jnp.var(r @ y)
        return (risk + shrink + (y.sum() - 1) ** 2) / 2 - jnp.mean(r @ y)

    x0 = {"aversion": np.log(3.0), "shrink": np.full(4, np.log(0.01))}
    return Case(upper, lower, x0, np.full(40, 1 / 40), tuple(returns))


def tariff_caps(rng):
    """24 bounded hourly prices; nine kinds of household shift their load."""
    hours = np.arange(24)

    def bump(at, width):
        return np.exp(-(((hours - at) / width) ** 2) / 2)

    spot = 0.11 + 0.12 * bump(8, 1.5) + 0.3 * bump(19, 2) - 0.13 * bump(13, 2)
    morning, evening, size = rng.uniform(
        [6, 17, 0.5], [10, 21, 2.5], (9, 1, 3)
    ).T.reshape(3, 9, 1, 1)
    usual = size * (0.25 + 0.5 * bump(morning, 1.5) + bump(evening, 2))
    homes = owners(9), usual, rng.uniform(0.1, 0.6, (9, 1))

    def upper(x, y, home):  # deficit, grid losses, price target, bills
        use = y[home[0][0]]
        return (
            (spot - x) @ use
            + 0.03 * norm2(y.mean(0))
            + 150 * (x.mean() - 0.22) ** 2
            + (0.8 * x @ home[1][0])
        )

    def lower(x, y, home):
        use, habit, elasticity = y[home[0][0]], home[1][0], home[2][0]
        change = use / habit - 1
        discomfort = 0.25 / elasticity * habit @ (change**2 / 2 + change**4)
        return (x - 0.25) @ use + discomfort + 0.02 * jnp.sum(use - habit) ** 2

    return Case(
        upper, lower, np.full(24, 0.25), usual[:, 0], (homes, homes), bounds=(0.12, 0.4)
    )


def truss_sizing(rng):
    """Steel cantilever, 30 log areas: compliance plus mass; one load case per node."""
    joints = np.array([(i, j) for i in range(7) for j in range(2)], float)
    pattern = (0, 2), (1, 3), (0, 3), (1, 2), (2, 3)
    bars = np.array([(2 * i + p, 2 * i + q) for i in range(6) for p, q in pattern])
    span = joints[bars[:, 1]] - joints[bars[:, 0]]
    metres = np.linalg.norm(span, axis=1)
    ends = np.eye(14)[bars[:, 1]] - np.eye(14)[bars[:, 0]]
    stretch = (ends[:, 2:, None] * (span / metres[:, None])[:, None]).reshape(30, 24)
    loads = rng.normal(size=(3, 1, 24))  # kN
    loads[[0, 1, 2], 0, [21, 9, 22]] += -20, -40, 30

    def upper(x, y, batch):
        kilograms = 0.785 * metres @ jnp.exp(x)
        return batch[1][0] @ y[batch[0][0]] + kilograms + 0.1 * norm2(x - np.log(10))

    def lower(x, y, batch):  # y is in mm
        u = y[batch[0][0]]
        return (21 * jnp.exp(x) / metres) @ (stretch @ u) ** 2 / 2 - batch[1][0] @ u

    cases = owners(3), loads
    return Case(
        upper, lower, np.full(30, np.log(10)), np.zeros((3, 24)), (cases, cases)
    )
