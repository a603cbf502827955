"""What views and departures do to the trained model."""

import itertools
from collections.abc import Iterator
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from benchmarks.common.report import spread
from benchmarks.fleets import methods, sites
from benchmarks.fleets.methods import AS_Y, FOUR, Setting

SEEDS, RATES, SETS = (1, 2, 3), (0.003, 0.01, 0.03), ("fashion_mnist", "mnist")
SAMPLED = Setting(clients=40, rounds=200, inputs=196, hidden=64)
RHYTHMS = {"night": (120, 40), "weekend": (84, 24)}  # rounds of a period, and away


class Scores(NamedTuple):
    loss: float  # on the validation rows
    accuracy: float  # on the test rows, in percent


def scores(name: str, solution: tuple, data: sites.Data) -> Scores:
    """Score a network. In place of personal heads, fit a ridge head to pooled rows."""
    layer, head = solution if name in FOUR[1:] else solution[1]
    if head is None:
        hidden = np.float64(methods.features(layer, data.train[0]))
        gram, targets = hidden.T @ hidden, 6 * np.eye(10)[data.train[1]]
        ridge = 1e-4 * gram.diagonal().mean() * np.eye(len(gram))
        head = np.linalg.solve(gram + ridge, hidden.T @ targets)
    answers = np.argmax(methods.features(layer, data.test[0]) @ head, 1)
    loss = float(methods.loss(layer, head, data.validation))
    return Scores(loss, 100 * float(np.mean(answers == data.test[1])))


def at_a_tenth(name: str, form: str, rate: float, on: str, seed: int) -> Scores:
    data, (clients, count, *_) = sites.data(on), SAMPLED
    load = sites.loader(data.train, sites.skewed(data.train[1], clients, seed), seed)
    protocol = methods.protocol(name, SAMPLED, form, rate)
    schedule = sites.sampled(clients, 0.1, count, seed)
    return scores(name, sites.trained(protocol, load, schedule, seed), data)


def views() -> Iterator[dict[str, Any]]:
    """Compare views with the uncompressed run, at the latter's best rate."""
    for name in *FOUR, AS_Y:
        rate = 0.0
        if name != "EF-SOBA+":
            losses = [at_a_tenth(name, "dense", r, SETS[0], 0).loss for r in RATES]
            rate = RATES[np.argmin(losses)]
        for on in SETS:
            dense, ours = (
                np.array([at_a_tenth(name, form, rate, on, seed) for seed in SEEDS])
                for form in ("dense", "views")
            )
            yield {
                "method": name,
                "data": f"`{on}`",
                "rate": rate or "",
                "uncompressed": spread(dense[:, 1]),
                "views": spread(ours[:, 1]),
                "points lost": spread(dense[:, 1] - ours[:, 1]),
                "loss, uncompressed": f"{dense[:, 0].mean():.3f}",
                "loss, views": f"{ours[:, 0].mean():.3f}",
            }


def least_squares() -> Iterator[dict[str, Any]]:
    """Fit 256 weights exactly, with 5 of 50 clients in each of 600 rounds."""
    normal = np.random.default_rng(0).standard_normal
    inputs = normal((50, 32, 256), "f4") * np.logspace(0, -0.5, 256, dtype="f4")
    best, schedule = normal(256, "f4"), sites.sampled(50, 0.1, 600, seed=0)
    sgd = optax.sgd(lambda t: 0.5 * jnp.minimum(1, 2 - t / 300))
    plus = dbo.optim.cd_adam_plus(sgd, nodes=50)
    dense = [dbo.communicate(dbo.channels.server(), nodes=50), sgd]
    for name, optimizer, has_views in (
        ("uncompressed", dense, False),
        ("views, with uncompressed answers", dense, True),
        ("CD-Adam+", plus, False),
        ("CD-Adam+ with views", plus, True),
    ):
        protocol = dbo.optim.protocol(
            optimizer,
            lambda w, a: jnp.mean((a @ w - a @ best) ** 2) / 2,
            np.zeros(256, "f4"),
            views=has_views,
        )
        found = sites.trained(protocol, lambda c, *_: inputs[c], schedule, seed=0)
        error = np.linalg.norm(found - best) / np.linalg.norm(best)
        yield {"least squares, by SGD": name, "relative error": f"{error:.1e}"}


def scenarios(seed: int) -> dict[str, tuple[list[np.ndarray], list[list[int]]]]:
    """Return the clients' rows of the digits, and who is connected in each round."""
    labels, four = sites.data("digits").train[1], [0, 1, 2, 3]
    five, hundred = (sites.skewed(labels, n, seed) for n in (5, 100))
    apart = [*np.array_split(np.flatnonzero(labels < 8), 4), np.flatnonzero(labels > 7)]
    return {
        "one of five is never there": (five, [four] * 200),
        "it leaves in round 20": (five, [[*four, 4]] * 20 + [four] * 180),
        "it has its own classes, and is online in every fifth round": (
            apart,
            [four if t % 5 else [*four, 4] for t in range(200)],
        ),
        "10 of 100 clients in a round": (hundred, sites.sampled(100, 0.1, 200, seed)),
        "1 of 100": (hundred, sites.sampled(100, 0.01, 200, seed)),
    }


def absences() -> dict[str, list[float]]:
    """Return the test accuracies of each method and scenario."""
    data, found = sites.data("digits"), {}
    for name in "CD-Adam+", "EF-SOBA+":
        for seed in SEEDS:
            for title, (own, schedule) in scenarios(seed).items():
                setting = Setting(len(own), len(schedule), inputs=64, hidden=32)
                protocol = methods.protocol(name, setting, "default")
                load = sites.loader(data.train, own, seed)
                solution = sites.trained(protocol, load, schedule, seed)
                accuracy = scores(name, solution, data).accuracy
                found.setdefault(f"{name}: {title}", []).append(accuracy)
    return found


def rhythms() -> dict[str, list[float]]:
    """Return the test accuracies at the end of each absence of a site that sleeps."""
    data, found = sites.data("digits"), {}
    labels = data.train[1]
    own = [*np.array_split(np.flatnonzero(labels < 8), 3), np.flatnonzero(labels > 7)]
    for name, (title, (period, away)), seed in itertools.product(
        ("CD-Adam+", "EF-SOBA+"), RHYTHMS.items(), SEEDS
    ):
        protocol = methods.protocol(name, Setting(4, 480, 64, 32), "default")
        load = sites.loader(data.train, own, seed)
        with sites.serving(protocol, seed) as server:
            for number, t in itertools.product((1, 2, 3), range(period)):
                requests = server.requests(range(4 if t < period - away else 3))
                assert not server.finish(sites.replies(server, load, requests)).absent
                if t == period - 1:
                    solution = protocol.ending.shared(server.model)
                    accuracy = scores(name, solution, data).accuracy
                    found.setdefault(f"{name}: {title} {number}", []).append(accuracy)
    return found
