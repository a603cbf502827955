"""Recipes equal NumPy loops of the updates in the sources that they name."""

import itertools

import jax
import numpy as np
import pytest

import dbojax as dbo
from tests.helpers import rows
from tests.helpers.rows import BATCH, GAMMA, STEP_X, STEP_Y, X0, Y0, N, W, gradients

STEPS, PULL, STACKED = 7, GAMMA * (W - np.eye(N)), np.tile(Y0, (N, 1))


def soba(x, y, z, batch=BATCH):
    """Each node's directions of x, y and z."""
    f_x, f_y = gradients(batch.upper, x, y)
    cross, hessian = gradients(batch.lower, 0 * x, z, 0.0)
    return f_x - cross, gradients(batch.lower, x, y)[1], hessian - f_y


def means(arrays):
    return [a.mean(0) for a in arrays]


def amigo():
    x, y, z = X0, Y0, 0 * Y0
    while True:
        for _ in range(10):
            y = y - STEP_Y * means(soba(x, y, z))[1]
        for _ in range(10):
            z = z - STEP_Y * means(soba(x, y, z))[2]
        x = x - STEP_X * means(soba(x, y, z))[0]
        yield x, y


def stocbio():
    x, y = X0, Y0
    contraction = np.eye(5) - STEP_Y * rows.hessians(BATCH.lower).mean(0)[:5, :5]
    series = STEP_Y * sum(np.linalg.matrix_power(contraction, k) for k in range(10))
    while True:
        for _ in range(10):
            y = y - STEP_Y * means(gradients(BATCH.lower, x, y))[1]
        z = series @ means(gradients(BATCH.upper, x, y))[1]
        x = x - STEP_X * means(soba(x, y, z))[0]
        yield x, y


def f2sa():
    def at(data, y):
        return means(gradients(data, x, y))

    (f, g), x, y, z, weight = BATCH, X0, Y0, Y0, 1.0
    while True:
        for _ in range(10):
            y = y - STEP_Y / weight * (at(f, y)[1] + weight * at(g, y)[1])
            z = z - STEP_Y * at(g, z)[1]
        x = x - STEP_X * (at(f, y)[0] + weight * (at(g, y)[0] - at(g, z)[0]))
        weight += 0.1
        yield x, y


def srba():
    few, point = dbo.Batch(*(level[:, :2] for level in BATCH)), (X0, Y0, 0 * Y0)
    old = point
    for t in itertools.count():
        if t % 3 == 0:
            d = means(soba(*point))
        else:
            now, before = means(soba(*point, few)), means(soba(*old, few))
            d = [a + b - c for a, b, c in zip(d, now, before, strict=True)]
        moves = zip(point, (STEP_X, STEP_Y, STEP_Y), d, strict=True)
        old, point = point, [v - size * along for v, size, along in moves]
        yield point[:2]


def sldbo():
    point, tracker, old = [np.tile(X0, (N, 1)), STACKED, 0 * STACKED], [0] * 3, [0] * 3
    while True:
        d = soba(*point)
        for i, size in enumerate((STEP_X, STEP_Y, STEP_Y)):
            tracker[i] = W @ (tracker[i] + 0 * d[i]) + d[i] - old[i]
            point[i] = W @ (point[i] - size * tracker[i])
        point[2] /= np.maximum(1, np.linalg.norm(point[2], axis=1)[:, None] / 0.1)
        old = d
        yield point[:2]


def slope(y):
    return gradients(BATCH.lower, X0, y)[1]


def top(v):
    """Keep the two largest entries of each row."""
    return v * (np.argsort(np.argsort(-abs(v), axis=-1), axis=-1) < 2)


def choco_sgd():
    y = copy = STACKED
    while True:
        y = y - STEP_Y * slope(y)
        copy = copy + top(y - copy)
        y = y + PULL @ copy
        yield X0, y


def motef(average=0.1):
    y = copy = STACKED
    tracker = momentum = slope(y)
    public = top(tracker)
    while True:
        y = y + PULL @ copy - STEP_Y * tracker
        copy = copy + top(y - copy)
        change = average * (slope(y) - momentum)
        momentum, tracker = momentum + change, tracker + PULL @ public + change
        public = public + top(tracker - public)
        yield X0, y


def lead():
    y, copy, dual = STACKED - STEP_Y * slope(STACKED), STACKED, 0
    while True:
        yield X0, y
        free = y - STEP_Y * slope(y)
        estimate = copy + top(free - STEP_Y * dual - copy)
        copy = (copy + estimate) / 2
        dual = dual - PULL @ estimate / (2 * STEP_Y)
        y = free - STEP_Y * dual


def deepsqueeze():
    y, error = STACKED, 0
    while True:
        y = y - STEP_Y * slope(y)
        sent = top(y + error)
        y, error = y + PULL @ sent, y + error - sent
        yield X0, y


def dasha():
    y, estimate, old = Y0, 0, 0
    while True:
        new = slope(y)
        estimate, old = estimate + top(new - old - 0.1 * (estimate - old)), new
        y = y - STEP_Y * estimate.mean(0)
        yield X0, y


def econtrol():
    y, estimate, error = Y0, 0, 0
    while True:
        estimate = estimate + top(0.1 * error + slope(y) - estimate)
        y, error = y - STEP_Y * estimate.mean(0), error + slope(y) - estimate
        yield X0, y


def ef21_p():
    model = shift = Y0
    while True:
        model = model - STEP_Y * slope(shift).mean(0)
        shift = shift + top(model - shift)
        yield X0, shift


LOOPS = {
    "amigo": (amigo, {}),
    "stocbio": (stocbio, {}),
    "f2sa": (f2sa, {}),
    "srba": (srba, {"period": 3}),
    "sldbo": (sldbo, {"radius": 0.1}),
    "choco_sgd": (choco_sgd, {}),
    "beer": (lambda: motef(1.0), {}),
    "motef": (motef, {}),
    "lead": (lead, {}),
    "deepsqueeze": (deepsqueeze, {}),
    "dasha": (dasha, {}),
    "econtrol": (econtrol, {}),
    "ef21_p": (ef21_p, {}),
}


@pytest.mark.parametrize(
    "name",
    LOOPS,
)
def test_a_recipe_equals_its_loop(name, monkeypatch):
    def first_rows(key, data):
        return jax.tree.map(lambda a: a[:2], data)

    monkeypatch.setattr(dbo.data.samplers, "local", lambda _: first_rows)
    (loop, keywords), entry = LOOPS[name], dbo.bench.METHODS[name]
    compressor = None if entry.bilevel else dbo.compressors.top_k(2)
    method = rows.build(entry, keywords, compressor=compressor)
    *_, expected = itertools.islice(loop(), STEPS)
    for ours, theirs in zip(rows.run(method, STEPS)[:2], expected, strict=True):
        np.testing.assert_allclose(rows.flat(ours) - theirs, 0, atol=1e-13)
