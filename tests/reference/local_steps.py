"""Local steps with control variates as NumPy loops, with the symbols of their page."""

import collections

import numpy as np

from tests.reference.gossip import identity
from tests.reference.plus import (
    SERVER,
    Adam,
    Link,
    Monitor,
    Swinging,
    avg,
    first_weights,
    grown,
    measure,
    normalized,
    penalized,
    probe_weight,
    rms,
    tied,
    unit,
    warm,
)

NAMES = "x", "y", "z", "ell"


def by_leaf(v, leaves):
    """Repeat the root mean square of each leaf for its entries."""
    return np.hstack([np.full_like(v[j], rms(v[j])) for j in leaves])


def over(a, b):
    return a / np.where(b > 0, b, np.inf)


def summary(d, u, S, leaves, idle=0):
    """Return the direction for which a move stands, and its sizes."""
    sigma, omega = by_leaf(S * d, leaves), by_leaf(u / S, leaves)
    omega = np.maximum(omega, np.mean(idle * over(d, sigma)))
    return np.where(omega > 0, -sigma * over(u, omega) / S**2, d), sigma, omega


def scales(ell):
    S = np.exp(-ell / 2)
    return {"x": 1, "y": S, "z": S, "ell": 1}


class Site:
    """The optimizers of one node."""

    def __init__(self, node, x, d, leaves, N, K):
        self.node, self.K, self.pull = node, K, 1
        self.leaves = dict.fromkeys(NAMES, (slice(None),)) | {"x": leaves}
        self.c = SERVER._replace(e=SERVER.e * K**0.5, t_x=0)
        self.monitor, self.adam = Monitor(self.c, N * K), Adam(x, leaves, rate=0.04)
        self.h, self.pi = {"y": 0, "z": 0}, np.zeros(d)
        self.e, self.kappa = {"y": np.zeros(d), "z": np.zeros(d)}, {"y": 0, "z": 0}

    def walk(self, t, start, corrections, common, signs):
        """Return the end of K steps, their summaries, and the report r, λ and E."""
        c, K, own, S, v = (
            self.c,
            self.K,
            self.monitor,
            scales(start["ell"]),
            dict(start),
        )
        total, found = dict.fromkeys(NAMES, 0), []
        for k in range(K):
            n = t * K + k
            if k % 4 == 0:
                beta = self.adam.beta(self.node, v["x"], v["y"], own)
            turn, least = "yz"[n % 2], min(self.kappa.values())
            at = v["x"], v["y"], v["z"], S["y"], unit(self.e[turn] / S["y"])
            (*d, r, change, largest, kappa), self.pi = measure(
                self.node, *at, probe_weight(c, n), signs[k], self.pi
            )
            self.kappa[turn] = kappa
            d = {
                m: a - corrections[m] for m, a in zip(NAMES, [*d, -change], strict=True)
            }
            own.observe(n, max(largest, common.L), 0, np.zeros(3), 0, beta)
            own.p = min(own.p, common.p)
            eta = min(1, 10 / K) * self.pull**0.5 * c.eta * warm(c, n + 1) / own.L
            for m in "yz":
                new = avg(self.h[m], unit(S[m] * d[m]), 1 / c.t_h, n)
                h, self.h[m] = (self.h[m] + new) / 2, new
                self.e[m] = -min(1, c.s * h @ h) * eta * S[m] ** 2 * d[m]
                v[m] = v[m] + self.e[m]
            v["x"] = v["x"] + self.adam.move(v["x"], d["x"], own, n, n)
            total = {m: total[m] + d[m] / K for m in NAMES}
            found.append((r, max(largest, -16 * min(K, 10) * least)))
        v["ell"] = v["ell"] - total["ell"]
        sums = {
            m: summary(total[m], v[m] - start[m], S[m], self.leaves[m]) for m in NAMES
        }
        E = self.adam.U(start["x"]) @ self.adam.rms(self.adam.D())
        f = self.node.value(start["x"], start["y"])
        return v, sums, np.array([*found[0][0], np.mean([a for _, a in found]), E, f])


class PenalizedSite(Site):
    """A node whose `lower_step` is descent with the momentum 1 / 2. Its ℓ stays 0."""

    def __init__(self, *given, weight, tie, eta):
        super().__init__(*given)
        self.is_default, self.tie, self.eta = not weight, tie, eta
        self.adam = (Adam if weight else Swinging)(
            self.adam.x0, self.adam.leaves, rate=0.02
        )

    def walk(self, t, start, corrections, common, signs):
        own, v, total = self.monitor, dict(start), {m: 0 * start[m] for m in NAMES}
        for k in range(self.K):
            n = t * self.K + k
            if k % 4 == 0:
                beta = self.adam.beta(self.node, v["x"], v["y"], own)
            own.observe(n, 0, 0, np.zeros(3), 0, beta)
            own.p = min(own.p, common.p)
            weight = self.weight if t else self.first_weight
            weight *= grown(n, own.N, self.is_default, 2)
            point = v["x"], v["y"], v["z"]
            directions = penalized(self.node, *point, weight, self.is_default)
            for m, d in zip("xyz", directions, strict=True):
                d = d - corrections[m]
                total[m] = total[m] + d / self.K
                if m == "x":
                    v[m] = v[m] + self.adam.move(v[m], d, own, n, n)
                else:
                    self.e[m] = self.e[m] / 2 + d
                    tie = self.tie if m == "y" else 0
                    v[m] = v[m] + tied(tie, -self.eta * self.e[m], v[m], v["z"])
        idle = {"y": self.K * self.tie * (v["z"] - v["y"])}
        sums = {
            m: summary(total[m], v[m] - start[m], 1, self.leaves[m], idle.get(m, 0))
            for m in NAMES
        }
        E = self.adam.U(start["x"]) @ self.adam.rms(self.adam.D())
        return v, sums, np.array([0, 0, 0, 0, E, 0])


def setting(nodes, x, y, leaves, signs, delay=0, **penalty):
    N, _, K, d = signs.shape
    t_x = max(3 / K, 0 if penalty else N / 100) + delay
    c = SERVER._replace(theta=0.3, y=0.1, t_w=15 / K, t_x=t_x)
    start = dict(zip(NAMES, (x, y, y if penalty else 0 * y, 0 * y), strict=True))
    site = PenalizedSite if penalty else Site
    sites = [site(node, x, d, leaves, N, K, **penalty) for node in nodes]
    if penalty:
        first = signs[0, :, 0]
        weights, agreed = first_weights(nodes, x, y, first, penalty["weight"])
        for site, own in zip(sites, weights, strict=True):
            site.first_weight, site.weight = own, agreed
    return sites, Monitor(c, N), start


def with_server(nodes, x, y, leaves, signs, C=identity, delta=1, **penalty):
    """Yield x, y and z of EF-SOBA+; ``signs`` is (exchanges, nodes, K, entries)."""
    sites, common, a = setting(nodes, x, y, leaves, signs, **penalty)
    phi = min(1, delta / 0.6)
    links = collections.defaultdict(lambda: Link(C, 0))
    m, M = (
        {n: np.zeros((len(nodes), len(v))) for n, v in a.items()},
        dict.fromkeys(a, 0),
    )
    G, w, age = dict.fromkeys(a, 1), dict.fromkeys("yz", 0), dict.fromkeys("yz", 0)
    for t, own in enumerate(signs):
        c, S = {n: m[n] - M[n] for n in a}, scales(a["ell"])
        walks = [
            site.walk(t, a, {n: c[n][i] for n in a}, common, own[i])
            for i, site in enumerate(sites)
        ]
        for n in NAMES:
            Delta, *sizes = np.swapaxes([sums[n] for _, sums, _ in walks], 0, 1)
            sigma, omega = np.mean(sizes, 1)
            sent = [links[n, i].send(row, G[n] / S[n]) for i, row in enumerate(Delta)]
            s_hat = links[n, "server"].send(np.mean(sent, 0), G[n] / S[n])
            m[n] = m[n] + phi / 2 * (Delta - M[n])
            M[n] = M[n] + phi / 2 * (s_hat - M[n])
            most = np.maximum(sigma, by_leaf(S[n] * s_hat, sites[0].leaves[n]))
            u = -omega * S[n] ** 2 * over(s_hat, most)
            if n in w and not penalty:
                age[n] = age[n] / 2 if sum(u * w[n] / S[n] ** 2) < 0 else age[n] + 1
                mu = age[n] / (age[n] + 3)
                w[n] = mu * w[n] + u
                u = u + mu * w[n]
            a[n] = a[n] + u
            G[n] = np.maximum(sigma / sigma.max(), 1e-6) if sigma.any() else 1
        a["ell"] = normalized(a["ell"])
        *r, largest, E, f = np.mean([report for *_, report in walks], 0)
        common.observe(t, largest, 0, np.array(r), E, 0, f, 1, True)
        yield a["x"], a["y"], a["z"]


def on_graph(nodes, x, y, leaves, signs, W, factor=1, **penalty):
    """Yield x, y and z of the last node of C²DFB+; messages shrink by a factor."""
    sites, common, start = setting(nodes, x, y, leaves, signs, len(W), **penalty)
    v, c = [start] * len(W), [{n: 0 * a for n, a in start.items()} for _ in W]
    known, reports, gamma = v, [], min(1, 2 / 3 / (1 - W.diagonal().min()))
    contraction, kept = min(1 - (1 - factor) ** 2, 0.75), 1 if factor == 1 else 0.7
    gamma *= contraction / 0.75
    gain_x = min(3, signs.shape[2] * contraction / (1 - contraction)) / 4
    for site in [] if penalty else sites:
        site.pull, site.adam.rate = min(1, 1.5 * (1 - W.diagonal().max())), 0.08
    gain_y = gain_x if penalty else np.clip(0.1 / contraction, gain_x, 0.75)
    for t, own in enumerate(signs):
        walks = [s.walk(t, v[i], c[i], common, own[i]) for i, s in enumerate(sites)]
        ends, sums, rows = zip(*walks, strict=True)
        for i, row in enumerate([] if penalty else rows):
            row[:2] -= v[i]["z"] @ c[i]["y"], v[i]["z"] @ c[i]["z"]
        v = [dict(end) for end in ends]
        heard, copies = (
            [
                {n: a + share * (end[n] - a) for n, a in old.items()}
                for old, end in zip(known, ends, strict=True)
            ]
            for share in (factor, kept * factor)
        )
        for (i, j), weight in np.ndenumerate(gamma * W):
            for n, S in scales((known[i]["ell"] + known[j]["ell"]) / 2).items():
                delta = copies[j][n] - copies[i][n]
                _, sigma, omega = np.add(sums[i][n], sums[j][n]) / 2
                s = min(1, 2 * W[i, j]) if n in ("y", "z") and not penalty else 1
                most = np.maximum(omega, s * by_leaf(delta / S, sites[0].leaves[n]))
                v[i][n] = v[i][n] + weight * (heard[j][n] - heard[i][n])
                gain = {"x": gain_x, "ell": gain_x / 5}.get(n, gain_y)
                c[i][n] += (
                    gain * weight * sigma * (omega > 0) * over(delta, most) / S**2
                )
        v, known = [a | {"ell": normalized(a["ell"])} for a in v], copies
        reports.append(np.mean(rows, 0))
        *r, largest, E, f = reports[max(0, t - len(W))]
        common.observe(t, largest, 0, np.array(r), E, 0, f, 1, True)
        yield v[-1]["x"], v[-1]["y"], v[-1]["z"]
