"""One ridge problem, dealt to four sites in many ways, and its solution in NumPy.

All deals have equal shapes, and their constants are data, so a method compiles once.
"""

from typing import NamedTuple

import jax
import numpy as np

import dbojax as dbo

N, WIDTH = 4, 24
P, X0, Y0 = np.array([[1, 0], [0, 1], [0.5, 0.5]]), np.array([0.5, -0.5]), np.zeros(3)
_rng = np.random.default_rng(0)
UPPER, LOWER = (
    [_rng.normal([0.5, 0, 0, i], 1, (m, 4)) for i, m in enumerate(sizes)]
    for sizes in [(3, 9, 5, 4), (4, 3, 12, 5)]
)


class Law(NamedTuple):
    upper: list = UPPER
    lower: list = LOWER
    by_size: bool = False
    f: float = 1  # factors of the objectives
    g: float = 1
    ridge: float = 1  # of y[0]; 0 as for an intercept
    soft: float = 1  # with 0, the loss has no value at a row of zeros
    junk: float = 0  # in the padding
    pull: float = 0  # f has the ridge, too, as in pFedMe
    weighted: float = 0  # and multiplies it by the site's weight


def _dealt(sites, *cuts):
    return np.split(np.concatenate(sites), cuts)


def _first(times):
    return [[np.tile(own[0], (times, 1)), *own[1:]] for own in (UPPER, LOWER)]


_APART = _dealt(UPPER, 21, 21, 21), _dealt(LOWER, 0, 8, 16), True
LAWS = {
    "plain": Law(),
    "renumbered": Law(*([own[i] for i in (2, 0, 3, 1)] for own in (UPPER, LOWER))),
    "doubled": Law(*_first(2)),
    "junk padding": Law(junk=1e3),
    "unit rows": Law(soft=0),
    "empty": Law(*_first(0)),
    "no upper": Law(upper=_first(0)[0]),
    "no lower": Law(lower=_first(0)[1]),
    "free entry": Law(ridge=0),
    "free, empty": Law(*_first(0), ridge=0),
    "pull, empty": Law(*_first(0), pull=1),
    "pull, by size": Law(by_size=True, pull=1),
    "weighted pull": Law(*_first(0), by_size=True, pull=1, weighted=1),
    "by size": Law(by_size=True),
    "moved": Law(_dealt(UPPER, 1, 2, 19), _dealt(LOWER, 20, 22, 23), True),
    "apart": Law(*_APART),  # site 0 has all upper rows, and no others
    "scaled": Law(f=1e3, g=1e-3),
    "apart, 100 f": Law(*_APART, f=100),
}


def _features(rows, soft):
    return rows[:, :3] / ((rows[:, :3] ** 2).sum(1, keepdims=True) + soft) ** 0.5


def _loss(x, y, batch):
    batch = batch if isinstance(batch, dbo.Shard) else batch[0]  # of `with_keys`
    (rows, constants), squares = batch.data, (y - P @ x) ** 2
    scale, pull, weighted, ridge, soft = constants[0]
    pull *= 1 + weighted * (batch.mask.max() - 1)
    fit = batch.mean((_features(rows, soft) @ y - rows[:, 3]) ** 2)
    return scale * (fit + pull * (ridge * squares[0] + squares[1:].sum()) / 2)


PROBLEM = dbo.Problem(_loss, _loss)


def data_of(law):
    def widened(shard, *constants):
        more = (0, 0), (0, WIDTH - shard.mask.shape[1])
        mask = np.pad(np.asarray(shard.mask, float), more)
        rows = np.pad(shard.data, (*more, (0, 0)), "edge")
        rows[mask == 0] += law.junk
        constants = np.full((N, WIDTH, 5), [*constants, law.ridge, law.soft], float)
        return dbo.Shard((rows, constants), mask)

    upper, lower = dbo.shards(*law[:3])
    upper = widened(upper, law.f, law.pull, law.weighted)
    return jax.device_put(dbo.Batch(upper, widened(lower, law.g, 1, 0)))


def forms(law, personal):
    """Return f and g of each site, as quadratic forms of (y, x, 1)."""

    def level(sites):
        share = np.array([len(s) if law.by_size else len(s) > 0 for s in sites])
        rows = [np.c_[_features(s, law.soft), 0 * s[:, :2], -s[:, 3]] for s in sites]
        fits = np.array([a.T @ a / max(len(a), 1) for a in rows])
        return (share / share.mean())[:, None, None], fits

    (u, valid), (w, train) = level(law.upper), level(law.lower)
    gap = np.c_[np.eye(3), -P, Y0]
    ridge = gap.T @ np.diag([law.ridge, 1, 1]) @ gap / 2
    f = u * valid + law.pull * u**law.weighted * ridge
    g = train if personal else np.array([(w * train).mean(0)] * N)
    return law.f * f, law.g * (g + ridge)


def exact(law, personal):
    """Return F as a quadratic form of (x, 1), and each site's map from that to y."""
    f, g = forms(law, personal)
    maps = -np.linalg.pinv(g[:, :3, :3]) @ g[:, :3, 3:]
    whole = np.concatenate([maps, [np.eye(3)] * N], 1)
    return (whole.swapaxes(1, 2) @ f @ whole).mean(0), maps
