"""A bilevel method with a server, as the computations around its one exchange."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax

from dbojax._helpers._traits import declare
from dbojax.base import Algorithm, Channel, State, Tree, Variables
from dbojax.optim._sides import View

Signals = Mapping[str, Tree]  # by the name of their channel


class ServerStep(NamedTuple):
    """One step: workers send signals, and everybody moves along their means.

    No function has a node axis. The replica is the state that is equal everywhere.
    """

    channels: Mapping[str, Channel]
    participants: int | None
    init: Callable[[Tree, Tree], tuple[State, State]]  # (x, y) -> (replica, a worker's)
    # The step's key -> keys of the channels and of "participants".
    keys: Callable[[jax.Array], Mapping[str, jax.Array]]
    # (the step's key, worker, replica, its state, its batch) -> (signals, its state)
    work: Callable[..., tuple[Signals, State]]
    move: Callable[[State, Signals], State]  # (replica, means) -> replica
    variables: Callable[[State], Variables]  # of a replica
    # The channels of a step, if their compressors depend on the replica before `move`.
    # Then `channels` only give the states and the shapes of the payloads.
    channels_at: Callable[[State], Mapping[str, Channel]] | None = None
    # Replica -> trees like the signals; by default its variables, "x", "y" and "z".
    like: Callable[[State], Signals] | None = None
    # Replica -> the part that `work` reads and takes in its place, if there is one.
    needs: Callable[[State], Tree] | None = None
    # Directions -> signals, as in `work`. It is only traced, to compare the options of
    # the server and of a client.
    rehearse: Callable[[Signals], Signals] = lambda directions: directions
    # Replica -> the one after all workers restart, if it depends on their states.
    reset: Callable[[State], State] | None = None
    solution: str = "y"  # the variable that estimates y*(x)
    # A worker's state -> its personal variables, which are None in `variables`.
    personal: Callable[[State], Variables] | None = None
    # (the step's key, replica) -> replica, if `move` needs that key
    opened: Callable[[jax.Array, State], State] | None = None
    # By variable, optax transforms of the means, whose results the server sends.
    at_server: Mapping[str, Any] | None = None
    view: View | None = None  # None: `work` needs the exact replica
    # Replica -> by signal, the mean of control variates that the workers keep outside
    # the channels. Each adds up a worker's signals minus this mean, times one factor.
    control: Callable[[State], Signals] = lambda replica: {}


class OneLevel(NamedTuple):
    """In place of a `ServerStep`: an optimizer that has its own two sides."""

    loss: Callable[[Tree, Tree, Tree], jax.Array]  # (x, y, a worker's batch)
    optimizer: Any


def with_server_step(method: Algorithm, step: ServerStep) -> Algorithm:
    """Attach the description of ``method.step`` that real clients run."""
    declare(*method, server_step=step)
    return method
