"""The methods of a fleet, on a network with one hidden layer."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo

FOUR = "CD-Adam+", "`personal`", "(FG)²U+", "EF-SOBA+"
AS_Y, SPARSE = "EF-SOBA+, network as y", "below one bit, network as y"


class Setting(NamedTuple):
    """The sizes of a run."""

    clients: int
    rounds: int
    inputs: int
    hidden: int


def features(layer: Any, inputs: Any) -> jax.Array:
    return jax.nn.relu(inputs @ layer["kernel"] + layer["bias"][None])


def loss(layer: Any, head: Any, rows: tuple) -> jax.Array:
    logits = features(layer, rows[0]) @ head
    return optax.softmax_cross_entropy_with_integer_labels(logits, rows[1]).mean()


def with_ridge(layer: Any, head: Any, rows: tuple) -> jax.Array:
    return loss(layer, head, rows) + 0.005 * jnp.sum(head**2)


def of_network(x: Any, network: tuple, rows: tuple) -> jax.Array:
    return loss(network[0], network[1], rows)


def with_decay(x: Any, network: tuple, rows: tuple) -> jax.Array:
    squares = jnp.stack([optax.tree.vdot(layer, layer) for layer in network])
    return of_network(x, network, rows) + 1e-4 * jnp.exp(x) @ squares


def start(name: str, setting: Setting) -> tuple[Any, Any]:
    """Return x and y: the hidden layer and the head, or decays and the network."""
    normal, (_, _, inputs, hidden) = np.random.default_rng(0).standard_normal, setting
    kernel = normal((inputs, hidden), "f4") / inputs**0.5
    layer = {"kernel": kernel, "bias": np.zeros(hidden, "f4")}
    network = layer, normal((hidden, 10), "f4") / hidden**0.5
    return network if name in FOUR[1:] else (np.zeros(2, "f4"), network)


def dense_bytes(name: str, setting: Setting) -> int:
    """Return the float32 payloads to and from one participant of the plain method."""
    x, y = map(optax.tree.size, start(name, setting))
    return 8 * {"CD-Adam+": y, "`personal`": x, "(FG)²U+": x}.get(name, x + 2 * y)


def method(name: str, setting: Setting, rate: float, dense: bool) -> dbo.Algorithm:
    def schedule(t: jax.Array) -> jax.Array:
        return rate * jnp.minimum((t + 1) / 15, 1 - t / setting.rounds)

    algorithms, adam = dbo.algorithms, optax.adam(schedule)
    compressor = None if dense else "blockwise"
    as_x, as_y = dbo.Problem(loss, with_ridge), dbo.Problem(of_network, with_decay)
    if name == "CD-Adam+":
        plus = dbo.optim.cd_adam_plus(adam, nodes=setting.clients, axis_name=None)
        return algorithms.single_level(as_y, adam if dense else plus)
    if name == "`personal`":
        return algorithms.personal(as_x, upper_step=adam, compressor=compressor)
    if name == "(FG)²U+":
        inner = {"lower_step": 0.1, "inner_steps": 4, "windows": 1, "depth": 2}
        return algorithms.fg2u_plus(
            as_x, upper_step=adam, compressor=compressor, **inner
        )
    if name == "EF-SOBA+":
        return algorithms.ef_soba_plus(as_x, setting.rounds, compressor=compressor)
    steps = {"lower_step": adam}
    if name == SPARSE:
        parts = dbo.compressors
        compressor = parts.composed(parts.top_k(0.04), parts.sign())
        steps = {"lower_step": optax.adam(schedule, b1=0), "upper_step": adam}
    return algorithms.ef_soba_plus(as_y, setting.rounds, compressor=compressor, **steps)


@functools.lru_cache(4)
def protocol(name: str, setting: Setting, form: str, rate: float = 0.01) -> Any:
    """Return the protocol of the form "default", "views" or "dense"."""
    x, y = start(name, setting)
    own = method(name, setting, rate, dense=form == "dense")
    options = {"views": True} if form == "views" else {}  # which 0.10 lacks
    return dbo.federated.protocol(own, x, y, clients=setting.clients, **options)
