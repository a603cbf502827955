"""Ten problems with 1 000 to 20 000 entries in y: shared, personal, or a network."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
from sklearn import datasets

from benchmarks.problems.case import Case, logistic, multinomial, owners, split

# name: F(x0), F*; None if the lower level is not convex
REFERENCE = {
    "label_cleaning": (0.859339406, 0.197889654),
    "word_groups": (0.634918861, 0.53852986),
    "inpainting": (0.0131752163, 0.0096032726),
    "aquifer": (0.0379051432, 0.00160375589),
    "imaml_network": None,
    "denoising": (0.0080202763, 0.00385155489),
    "personal_heads": (0.999044658, 0.195526102),
    "tanh_decay": None,
    "relu_sources": None,
    "class_weights": None,
}


def digits(rng, rows, nodes):
    a, b = datasets.load_digits(return_X_y=True)
    chosen = rng.permutation(len(b))[:rows]
    return split(rng, a[chosen] / 16, b[chosen], nodes)


def patches(rng, count, size):
    gray = datasets.load_sample_image("china.jpg").mean(-1)[::2, ::2] / 255
    corners = rng.integers(np.subtract(gray.shape, size), size=(count, 2))
    return np.stack([gray[i : i + size, j : j + size] for i, j in corners])


def layers(rng, *widths):
    shapes = itertools.pairwise(widths)
    return [(rng.normal(size=s) / s[0] ** 0.5, np.zeros((1, s[1]))) for s in shapes]


def network(y, a, activation=jnp.tanh):
    for w, b in y[:-1]:
        a = activation(a @ w + b)
    return a @ y[-1][0] + y[-1][1]


def entropies(logits, labels):
    return -jnp.sum(jax.nn.one_hot(labels, 10) * jax.nn.log_softmax(logits), -1)


def squares(tree):
    return sum(jnp.sum(leaf**2) for leaf in jax.tree.leaves(tree))


def label_cleaning(rng):
    """textbook (Franceschi et al. 2017): a weight for each label; 40 % are random."""
    mixing = rng.normal(size=(64, 128)) / 4
    valid, (a, b) = ((np.tanh((a - 0.3) @ mixing), b) for a, b in digits(rng, 800, 4))
    b = np.where(rng.random(b.shape) < 0.4, rng.integers(10, size=b.shape), b)

    def lower(x, y, batch):
        losses = jax.nn.sigmoid(x[batch[2]]) * entropies(batch[0] @ y, batch[1])
        return losses.mean() + 1e-3 * squares(y)

    data = valid, (a, b, np.arange(400).reshape(4, 100))
    return Case(multinomial, lower, np.zeros(400), np.zeros((128, 10)), data)


def word_groups(rng):
    """textbook (text classification): log strengths of 20 groups of 100 word counts."""
    a = np.log1p(rng.poisson(rng.permutation(20 / np.arange(10, 2010)), (800, 2000)))
    scores = a @ (np.repeat(rng.random(20) < 0.3, 100) * rng.normal(size=2000))
    labels = (scores + rng.logistic(size=800) > np.median(scores)).astype(int)

    def lower(x, y, batch):
        return logistic(x, y, batch) + jnp.repeat(jnp.exp(x), 100) @ y**2

    data = split(rng, a, labels, 4)
    return Case(logistic, lower, np.full(20, -3.0), np.zeros(2000), data)


def inpainting(rng):
    """textbook (Tikhonov): four log weights; a node sees 15 % of 96 x 96 pixels."""
    clean = np.repeat(patches(rng, 1, 96), 4, 0)
    seen = clean + 0.1 * rng.normal(size=clean.shape), rng.random(clean.shape) < 0.15

    def upper(x, y, clean):
        return jnp.mean((y - clean) ** 2)

    def lower(x, y, seen):
        rough = [squares(jnp.diff(y, k, axis)) for k in (1, 2) for axis in (0, 1)]
        return squares(seen[1] * (y - seen[0])) + jnp.exp(x) @ jnp.array(rough)

    return Case(upper, lower, np.zeros(4), np.zeros((96, 96)), (clean, seen))


def aquifer(rng):
    """textbook (Darcy flow): 16 log permeabilities on a grid of 39 x 39 heads."""
    t = np.linspace(0, 1, 41)[1:-1]
    heads = np.outer(np.sin(np.pi * t**1.5), np.sin(np.pi * t**0.8))
    wells = rng.integers(39 * 39, size=(4, 40))
    sensors = wells, heads.ravel()[wells] + 0.02 * rng.normal(size=wells.shape)

    def upper(x, y, batch):
        return jnp.mean((y.ravel()[batch[0]] - batch[1]) ** 2) + 1e-4 * squares(x)

    def lower(x, y, rain):
        u, cells = jnp.pad(y, 1), jnp.kron(jnp.exp(x), jnp.ones((10, 10)))
        flow = jnp.diff(u, axis=0)[:, 1:] ** 2 + jnp.diff(u, axis=1)[1:] ** 2
        return jnp.sum(cells * flow) / 2 - jnp.mean(rain * y)

    data = sensors, rng.uniform(0, 16, (4, 39, 39))
    return Case(upper, lower, np.zeros((4, 4)), np.zeros((39, 39)), data)


def imaml_network(rng):
    """textbook (Rajeswaran et al. 2019): a tanh network adapts to 32 sine waves."""
    height, phase = rng.uniform([0.5, 0], [2, np.pi], (32, 2)).T[..., None, None]
    times = rng.uniform(-3, 3, (2, 32, 10, 1))

    def upper(x, y, batch):
        return jnp.mean((network(y, batch[0]) - batch[1]) ** 2)

    def lower(x, y, batch):
        return upper(x, y, batch) + squares(jax.tree.map(jnp.subtract, x, y))

    x0 = layers(rng, 1, 16, 16, 1)
    data = tuple((t, height * np.sin(t + phase)) for t in times)
    return Case(upper, lower, x0, x0, data, convex=False, personal=True)


def denoising(rng):
    """textbook (Kunisch, Pock 2013): log weight and smoothing of TV, on 16 images."""
    clean = patches(rng, 16, 32)

    def upper(x, y, image):
        return jnp.mean((y - image) ** 2)

    def lower(x, y, image):
        edges = jnp.diff(y, axis=0)[:, 1:] ** 2 + jnp.diff(y, axis=1)[1:] ** 2
        variation = jnp.sqrt(edges + jnp.exp(2 * x[1]) + 1e-4).mean()
        return upper(x, y, image) + jnp.exp(x[0]) * variation

    data = clean, clean + 0.1 * rng.normal(size=clean.shape)
    x0 = np.array([-4.0, -2.0])
    return Case(upper, lower, x0, np.zeros((32, 32)), data, personal=True)


def personal_heads(rng):
    """textbook (Collins et al. 2021): a shared tanh layer, and a head for each site."""

    def fit(x, y, batch):
        return entropies(jnp.tanh(batch[0] @ x) @ y, batch[1]).mean()

    def upper(x, y, batch):
        return fit(x, y, batch) + 1e-3 * squares(x)

    def lower(x, y, batch):
        return fit(x, y, batch) + 0.01 * squares(y)

    x0, data = rng.normal(size=(64, 16)) / 8, digits(rng, 800, 8)
    return Case(upper, lower, x0, np.zeros((16, 10)), data, personal=True)


def tanh_decay(rng):
    """textbook (Lorraine et al. 2020): a log weight decay for each layer."""

    def upper(x, y, batch):
        return entropies(network(y, batch[0]), batch[1]).mean()

    def lower(x, y, batch):
        return upper(x, y, batch) + jnp.exp(x) @ jnp.array([*map(squares, y)])

    y0 = layers(rng, 64, 16, 10)
    return Case(upper, lower, np.full(2, -4.0), y0, digits(rng, 400, 4), convex=False)


def relu_sources(rng):
    """textbook (data reweighting): a ReLU network; one of four sources is corrupt."""
    valid, (a, b) = digits(rng, 400, 4)
    b[1] = rng.integers(10, size=50)

    def upper(x, y, batch):
        return entropies(network(y, batch[0], jax.nn.relu), batch[1]).mean()

    def lower(x, y, batch):
        weight = 4 * jax.nn.softmax(x)[batch[2][0]]
        return weight * upper(x, y, batch) + 3e-3 * squares(y)

    data = valid, (a, b, owners(4, 50))
    return Case(upper, lower, np.zeros(4), layers(rng, 64, 16, 10), data, convex=False)


def class_weights(rng):
    """textbook (Li et al. 2021): class weights of a SiLU network, for a long tail."""
    valid, (a, b) = digits(rng, 400, 4)

    def losses(y, batch):
        return entropies(network(y, batch[0], jax.nn.silu), batch[1])

    def upper(x, y, batch):
        return losses(y, batch).mean()

    def lower(x, y, batch):
        weights = 10 * jax.nn.softmax(x)[batch[1]] * batch[2]
        return jnp.mean(weights * losses(y, batch)) + 3e-3 * squares(y)

    data = valid, (a, b, rng.random(b.shape) < 0.85**b)
    return Case(upper, lower, np.zeros(10), layers(rng, 64, 16, 10), data, convex=False)
