"""Eight problems of other kinds, on which no default was chosen."""

import jax
import jax.numpy as jnp
import numpy as np

from benchmarks.problems.case import Case, owners, split, squared

# name: F(x0), F*
REFERENCE = {
    "deblurring": (0.0414035302, 0.00136888617),
    "huber_threshold": (1.29756773, 0.107862304),
    "claim_counts": (-0.578290008, -0.766522694),
    "portfolio": (0.00362671559, -0.0103330309),
    "heat_control": (0.749215601, 0.0654081514),
    "transport_costs": (2.15803699, 1.36474878),
    "graph_labels": (0.634757909, 0.210057161),
    "poisoning": (-0.058855892, -0.546638914),
}


def deblurring(rng):
    """textbook (Tikhonov): log weights of three derivatives; one exposure a node."""
    t = np.linspace(0, 1, 48)
    blur = np.exp(-(((t[:, None] - t) / 0.05) ** 2) / 2) / 6
    sharp = np.sin(7 * t) + np.exp(-(((t - 0.6) / 0.08) ** 2))
    seen = blur @ sharp + 0.05 * rng.normal(size=(4, 1, 48))

    def upper(x, y, sharp):
        return jnp.mean((y - sharp[0]) ** 2)

    def lower(x, y, seen):
        roughness = jnp.array([jnp.sum(jnp.diff(y, k) ** 2) for k in range(3)])
        return jnp.sum((blur @ y - seen[0]) ** 2) + jnp.exp(x) @ roughness

    data = np.tile(sharp, (4, 1, 1)), seen
    return Case(upper, lower, np.full(3, -9.0), np.zeros(48), data)


def huber_threshold(rng):
    """textbook (robust regression): the threshold of a pseudo-Huber loss, from 20."""
    a = rng.normal(size=(2, 5, 40, 8))
    b = a @ rng.normal(size=8) + 0.3 * rng.normal(size=(2, 5, 40))
    outliers = 15 * rng.normal(size=(5, 40)) * (rng.uniform(size=(5, 40)) < 0.15)

    def lower(x, y, batch):
        return x * jnp.mean(jnp.hypot(x, batch[0] @ y - batch[1]) - x) + 1e-3 * y @ y

    data = (a[0], b[0]), (a[1], b[1] + outliers)
    return Case(squared, lower, np.array(20.0), np.zeros(8), data, bounds=(0.01, 100))


def claim_counts(rng):
    """textbook (Poisson regression): a log strength for each of four feature groups."""
    a = rng.normal(size=(240, 24))
    true = np.repeat([0.4, 0.1, 0.0, 0.0], 6) * rng.normal(size=24)
    data = split(rng, a, rng.poisson(np.exp(1 + a @ true)).astype(float), 4)

    def upper(x, y, batch):
        rates = batch[0] @ y["w"] + y["b"]
        return jnp.mean(jnp.exp(rates) - batch[1] * rates)

    def lower(x, y, batch):
        return upper(x, y, batch) + jnp.repeat(jnp.exp(x), 6) @ y["w"] ** 2

    y0 = {"w": np.zeros(24), "b": np.array(0.0)}
    return Case(upper, lower, np.full(4, 1.0), y0, data)


def portfolio(rng):
    """textbook (Markowitz): risk aversion and shrinkage, for later daily returns."""
    loadings, means = rng.normal(size=(3, 20)), rng.uniform(0, 2e-3, 20)
    factors, noise = rng.normal(size=(2, 4, 60, 3)), rng.normal(size=(2, 4, 60, 20))
    returns = means + 5e-3 * factors @ loadings + 1e-2 * noise

    def upper(x, y, days):
        return -jnp.mean(days @ y) + 5 * jnp.mean((days @ y) ** 2)

    def lower(x, y, days):
        risk = x["aversion"] * jnp.mean((days @ y) ** 2)
        return risk - jnp.mean(days @ y) + x["shrinkage"] * jnp.sum((y - 0.05) ** 2)

    x0 = {"aversion": np.array(2.0), "shrinkage": np.array(1e-4)}
    return Case(upper, lower, x0, np.zeros(20), tuple(returns), bounds=(1e-6, 100))


def heat_control(rng):
    """textbook (semilinear optimal control): six heaters of limited power on a rod."""
    t = np.linspace(0, 1, 42)[1:-1]
    heaters = np.exp(-(((t[:, None] - np.linspace(0.1, 0.9, 6)) / 0.06) ** 2))
    wanted = np.minimum(4 * t, 1) + 0.1 * rng.normal(size=(4, 1, 40))

    def upper(x, y, wanted):
        return jnp.mean((y - wanted[0]) ** 2) + 1e-6 * x @ x

    def lower(x, y, radiation):
        conduction = jnp.sum((41 * jnp.diff(jnp.pad(y, 1))) ** 2) / 2
        return conduction + radiation[0] * jnp.sum(y**4) - y @ (heaters @ x)

    data = wanted, rng.uniform(1, 3, (4, 1))
    return Case(upper, lower, np.ones(6), np.zeros(40), data, bounds=(0, 40))


def transport_costs(rng):
    """textbook (inverse entropic transport, by its semi-dual): five cost weights."""
    features = rng.uniform(size=(10, 10, 5))
    flows = np.exp(-features @ np.array([4.0, 2.0, 0.0, 1.0, 3.0]))
    flows = flows * rng.lognormal(0, 0.2, (4, 1, 10, 10))
    flows /= flows.sum((2, 3), keepdims=True)

    def logits(x, y):
        return y[None] - features @ x

    def upper(x, y, flows):
        return -jnp.sum(flows[0] * jax.nn.log_softmax(logits(x, y)))

    def lower(x, y, flows):
        rows = flows[0].sum(1) @ jax.nn.logsumexp(logits(x, y), 1)
        return rows - flows[0].sum(0) @ y + 1e-3 * y.sum() ** 2

    return Case(upper, lower, np.zeros(5), np.zeros(10), (flows, flows))


def graph_labels(rng):
    """textbook (label propagation): log bandwidths of a graph; 2 of 6 axes matter."""
    labels = np.repeat([-1.0, 1.0], 30)
    points = rng.normal(size=(60, 6)) + np.outer(labels, [1.2, 0.8, 0, 0, 0, 0])
    distances = (points[:, None] - points) ** 2
    rows = rng.permutation(60)
    data = tuple(
        (r, labels[r]) for r in (rows[:40].reshape(4, 10), rows[40:].reshape(4, 5))
    )

    def upper(x, y, batch):
        return jnp.mean((y[batch[0]] - batch[1]) ** 2)

    def lower(x, y, batch):
        edges = jnp.exp(-distances @ jnp.exp(x)) * (y[:, None] - y[None]) ** 2
        return upper(x, y, batch) + edges.mean() + 1e-4 * y @ y

    return Case(upper, lower, np.full(6, -2.0), np.zeros(60), data)


def poisoning(rng):
    """textbook (Biggio et al. 2012): bounded label changes that harm a regression."""
    a = rng.normal(size=(2, 4, 20, 6))
    b = a @ rng.normal(size=6) + 0.2 * rng.normal(size=(2, 4, 20))

    def upper(x, y, batch):
        return -squared(x, y, batch)

    def lower(x, y, batch):
        return squared(x, y, (batch[0], batch[1] + x[batch[2][0]])) + 0.05 * y @ y

    data = (a[0], b[0]), (a[1], b[1], owners(4, 20))
    return Case(upper, lower, np.zeros((4, 20)), np.zeros(6), data, bounds=(-0.5, 0.5))
