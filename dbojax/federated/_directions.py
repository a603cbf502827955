"""The step of a bilevel method with a server, as the exchange of a round protocol."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import jax
import optax

from dbojax import channels, nodes
from dbojax._helpers import _check, _trees
from dbojax._helpers._traits import for_clients
from dbojax.algorithms._server_step import OneLevel, ServerStep, Signals
from dbojax.algorithms._step_sizes import as_optimizer
from dbojax.base import State, Tree, Variables
from dbojax.channels._links import Ends, ServerState
from dbojax.optim._protocol import ends_of, of_sides
from dbojax.optim._round import Exchange
from dbojax.optim._sides import chain, server_params, sides_of
from dbojax.optim.communicate import communicate


def exchange_of(step: ServerStep, n: int) -> Exchange:
    """Return the exchange of all signals of a step, for n clients."""
    count = step.participants or n
    _check.that(count <= n, f"`participants` must be at most {n}, got {count}.")

    def like(replica):
        return (
            dict(step.like(replica)) if step.like else step.variables(replica)._asdict()
        )

    def ends(replica):
        named = step.channels
        if step.channels_at and replica is not None:
            named = step.channels_at(replica)
        return _joined({name: ends_of(c, "`method`") for name, c in named.items()})

    def init(start):
        replica, own = step.init(*start)
        return replica, (), own, optax.tree.zeros_like(like(replica))

    def work(key, client, replica, own, uplink, batch):
        signals, own = step.work(key, client, replica, own, batch)
        return optax.tree.cast_like(dict(signals), like(replica)), own, uplink

    def stand_in(key, client, replica, own, uplink, batch):
        return step.rehearse(like(replica)), own, uplink

    @jax.jit
    def drawn(key):
        return nodes.participation(step.keys(key)["participants"], n, count).mask

    def exact(replica: State, channel: ServerState) -> Signals:
        variables = like(replica)
        return {
            name: server_params(variables[name], _of(channel, name))
            for name in step.at_server or ()
        }

    return Exchange(
        ends,
        init,
        key=lambda key, t: {name: step.keys(key)[name] for name in step.channels},
        work=work,
        stand_in=stand_in,
        move=lambda means, state, replica: (step.move(replica, means), state),
        model=step.variables,
        at_server=_by_name(step.at_server, like) if step.at_server else None,
        exact=exact,
        drawn=drawn if count < n else None,
        needs=step.needs,
        reset=step.reset,
        personal=step.personal,
        opened=step.opened,
        view=step.view,
        control=step.control,
    )


def with_one_level(step: OneLevel, x: Tree, y: Tree, n: int) -> Exchange:
    """Return the exchange of `single_level`, whose optimizer gets the step's key."""
    tx = as_optimizer(step.optimizer)
    if not _trees.senders(jax.eval_shape(tx.init, y)):
        tx = chain(communicate(channels.server(), nodes=n, axis_name=None), tx)
    _check.that(
        for_clients("the optimizer", *tx).sides,
        "On real clients, `single_level` takes `cd_adam`, `cd_adam_plus`, `ef21_sgdm` "
        "or a plain optimizer. In place of `optax.chain(communicate(...), tx)`, write "
        "`dbo.optim.protocol([communicate(...), tx], loss, params)`.",
    )
    sides = sides_of(tx)
    message = f"`clients` is {n}, but the optimizer has `nodes={sides.workers}`."
    _check.that(sides.workers in (None, n), message)
    made = of_sides(sides, lambda y, batch: step.loss(x, y, batch), y)
    return made._replace(key=lambda key, t: key, model=lambda y: Variables(x, y))


def _by_name(
    transforms: Mapping[str, Any], like: Callable[[State], Signals]
) -> optax.GradientTransformation:
    """Return a transform of some of the signals, whose ``init`` takes the replica."""

    def init(params: State) -> State:
        return {name: tx.init(like(params)[name]) for name, tx in transforms.items()}

    def update(updates: Tree, state: State, params: Tree = None) -> tuple[Tree, State]:
        sent, new = dict(updates), {}
        for name, tx in transforms.items():
            sent[name], new[name] = tx.update(updates[name], state[name], params[name])
        return sent, new

    return optax.GradientTransformation(init, update)


def _of(state: ServerState, name: str) -> ServerState:
    """Return the state of one of several channels that share their packets."""
    return ServerState(*(field[name] for field in state))


def _joined(parts: Mapping[str, Ends]) -> Ends:
    """Return the ends of several channels that share their packets, on dictionaries."""

    def each(function) -> Any:
        """Return a dictionary for each result of ``function(ends, name)``."""
        results = [function(ends, name) for name, ends in parts.items()]
        return tuple(
            dict(zip(parts, r, strict=True)) for r in zip(*results, strict=True)
        )

    def together(states: Mapping[str, ServerState]) -> ServerState:
        return ServerState(*each(lambda _, name: states[name]))

    def init(zeros):
        worker, server, receiver = each(lambda e, c: e.init(zeros[c]))
        return worker, together(server), receiver

    def upload(keys, worker, v, state):
        return each(lambda e, c: e.upload(keys[c], worker, v[c], state[c]))

    def aggregate(rows, present, like, state):
        # A client counts in all channels or in none.
        present &= jax.lax.map(lambda row: _trees.finite(decode(row, like)), rows)
        means, _, new = each(
            lambda e, c: e.aggregate(rows[c], present, like[c], _of(state, c))
        )
        return means, present, together(new)

    def broadcast(keys, v, state):
        payloads, new = each(lambda e, c: e.broadcast(keys[c], v[c], _of(state, c)))
        return payloads, together(new)

    def download(payloads, like, state):
        return each(lambda e, c: e.download(payloads[c], like[c], state[c]))

    def decode(payloads, like):
        return {c: e.decode(payloads[c], like[c]) for c, e in parts.items()}

    def estimate(total: Tree, senders: Tree, count: Any, n: Any, state: ServerState):
        means, new = each(
            lambda e, c: e.estimate(total[c], senders[c], count, n, _of(state, c))
        )
        return means, together(new)

    return Ends(init, upload, aggregate, broadcast, download, decode, estimate)
