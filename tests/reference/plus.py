"""EF-SOBA+ without compression, as a NumPy loop over the workers of a quadratic.

Worker i has g = y·H_i y / 2 - y·B_i x and f = |y - t_i|² / 2.
"""

import numpy as np
from numpy.linalg import norm


def rms(v):
    return np.sqrt(np.mean(v**2))


def normalized(v):
    return v / (norm(v) or 1)


def ratio(a, b):
    return min(a / b, 1e6) if b > 0 else 0


def averaged(old, new, weight, count=np.inf):
    return old + max(weight, 1 / (count + 1)) * (new - old)


def ef_soba_plus(c, workers, x, leaves, y, probes):
    """Yield x, y, z and the multiplier of x's step size after each step.

    ``c`` are the constants, ``leaves`` are slices of x, and ``probes`` has random signs
    for each step and worker.
    """
    steps, n, d = probes.shape
    origin, lower = x, np.stack([y, 0 * y])
    velocities, headings, powers = np.zeros((2, d)), np.zeros((2, d)), np.zeros((n, d))
    log_norms, along, moment, square = np.zeros(d), np.zeros(2), 0 * x, 0 * x
    largest = clock = means = magnitudes = 0

    def by_leaf(v):
        return np.concatenate([np.full(len(v[leaf]), rms(v[leaf])) for leaf in leaves])

    def denominator():
        return np.sqrt(square) + c.floor * by_leaf(np.sqrt(square))

    for t in range(steps):
        (y, z), scales, reports = lower, np.exp(-log_norms / 2), []
        weight = min(0.6, c.equilibration * np.sqrt(100 / (t + 1)))
        for i, (h, b, target) in enumerate(workers):
            scaled = scales[:, None] * h * scales
            probed = normalized(scaled @ probes[t, i])
            v = powers[i] + np.copysign(0.5, probed @ powers[i]) * probed
            powers[i], u = (
                normalized(scaled @ v),
                normalized(velocities[t % 2] / scales),
            )
            own = np.stack([h @ y - b @ x, h @ z - (y - target)])
            found = norm(scaled @ v) / norm(v), u @ scaled @ u
            change = np.log1p(weight * (d * probed**2 - 1))
            reports.append((z @ b, own, [*own @ z, z @ (y - target)], found, change))
        d_x, directions, values, found, change = (
            np.mean(each, 0) for each in zip(*reports, strict=True)
        )

        largest, along[t % 2] = max(found[0], 0.9 * largest), found[1] or along[t % 2]
        size = c.step * 20 ** min(0, (t + 1) / c.warm_up - 1) / largest
        for k, direction in enumerate(directions):
            newest = normalized(scales * direction)
            headings[k] = averaged(headings[k], newest, 1 / c.memory, t)
            agreement, push = norm(headings[k]) ** 2, size * scales**2 * direction
            root = np.sqrt(c.momentum * size * along[k]) / 2
            keep = 1 - np.clip(2 * root / (1 + root), c.friction, 1)
            velocities[k] *= keep
            velocities[k] -= c.momentum * min(1, c.boost * agreement) * push
            lower[k] += keep * velocities[k] - min(1, c.trust * agreement) * push
        log_norms[t % 4 :: 4] += change[t % 4 :: 4]
        log_norms -= np.log(np.exp(log_norms).mean())

        first = np.where(by_leaf(origin) > 0, by_leaf(origin), min(rms(origin), 1))
        units = first + c.growth * by_leaf(x - origin)
        means = averaged(means, values, c.average, t)
        magnitudes = averaged(magnitudes, abs(values), c.average, t)
        of_y, of_z, _ = np.maximum(2 * abs(means) - magnitudes, 0)
        lag_y = ratio(of_y, units @ by_leaf(denominator())) / c.lag_y
        lag_z = ratio(of_z, min(abs(means[1] + means[2]), magnitudes[2])) / c.lag_z
        allowed = 20 ** min(0, t / c.warm_up - 1) / (1 + lag_y**2 + lag_z**2)
        pace = 0 if clock < c.wait and t < steps / 5 else allowed
        clock += allowed

        moment = averaged(moment, d_x, c.average, t)
        square = averaged(square, moment**2, max(0.01, c.forget / (clock + c.forget)))
        rate = c.rate * (300 / max(steps, c.short)) ** 0.75
        rate *= min(2 * (1 - t / steps), 1) ** 2
        if pace:
            x = x - pace * rate * units * np.clip(moment / denominator(), -1, 1)
        yield x, *lower.copy(), pace
