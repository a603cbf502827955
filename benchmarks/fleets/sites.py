"""A server and its real clients in one process, and their data."""

import contextlib
import functools
import tempfile
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np
from sklearn.datasets import load_digits

import dbojax as dbo
from benchmarks.common.clients import in_memory
from dbojax.distributed import rounds

Rows = tuple[np.ndarray, np.ndarray]


class Data(NamedTuple):
    train: Rows
    validation: Rows
    test: Rows


@functools.cache
def data(name: str) -> Data:
    """Return the digits, or 16 000 images of an MNIST at 14 × 14 pixels."""
    if name == "digits":
        (inputs, labels), cuts = load_digits(return_X_y=True), [1000, 1200]
    else:
        found, cuts = dbo.data.load(name)[0], [10_000, 12_000]
        images, labels = np.float32(found.inputs[:16_000]), found.labels[:16_000]
        inputs = images.reshape(-1, 14, 2, 14, 2).mean((2, 4)).reshape(-1, 196)
    inputs = np.float32((inputs - inputs.mean(0)) / inputs.max())
    parts = np.split(np.random.default_rng(0).permutation(len(labels)), cuts)
    return Data._make((inputs[rows], np.int32(labels[rows])) for rows in parts)


def skewed(labels: np.ndarray, clients: int, seed: int) -> list[np.ndarray]:
    """Deal 70 % of the rows by their labels, and the others at random."""
    by_label, within, anywhere = np.random.default_rng(seed).random((3, len(labels)))
    order = np.argsort(np.where(by_label < 0.7, labels + within, 10 * anywhere))
    return np.array_split(order, clients)


def loader(train: Rows, own: list[np.ndarray], seed: int) -> rounds.Load:
    """Draw 32 of a client's even rows for f, and 32 of its odd ones for g."""

    def load(client: int, t: int, directory: str) -> dbo.Batch:
        rng = np.random.default_rng([seed, client, t])
        upper, lower = (rng.choice(own[client][half::2], 32) for half in (0, 1))
        return dbo.Batch(
            upper=(train[0][upper], train[1][upper]),
            lower=(train[0][lower], train[1][lower]),
        )

    return load


def sampled(clients: int, share: float, count: int, seed: int) -> list[list[int]]:
    """Return who is connected in each round."""
    rng, size = np.random.default_rng([seed, clients]), round(share * clients)
    return [rng.permutation(clients)[:size].tolist() for _ in range(count)]


@contextlib.contextmanager
def serving(protocol: Any, seed: int = 0, **options: Any) -> Iterator[rounds.Server]:
    """Yield a new server, whose clients keep their states in memory."""
    with tempfile.TemporaryDirectory() as home, in_memory():
        yield rounds.Server(protocol, home, jax.random.key(seed), **options)


def replies(server: rounds.Server, load: rounds.Load, requests: dict) -> dict:
    return {
        client: rounds.reply(server.protocol, load, client, server.checkpoint, request)
        for client, request in requests.items()
    }


def trained(
    protocol: Any, load: rounds.Load, schedule: Iterable[list[int]], seed: int
) -> Any:
    """Return the solution at the server after a run."""
    with serving(protocol, seed) as server:
        for connected in schedule:
            report = server.finish(replies(server, load, server.requests(connected)))
            assert not report.absent, report
        return protocol.ending.shared(server.model) if protocol.ending else server.model
