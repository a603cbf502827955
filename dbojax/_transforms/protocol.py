"""The round of an optimizer with a server, for real clients."""

import functools
from collections.abc import Callable

import jax
import optax

from dbojax._helpers import _check, _trees
from dbojax._rounds.ends import ends_of
from dbojax._rounds.protocols import of_exchange
from dbojax._rounds.steps import Exchange, View
from dbojax._transforms.sides import Sides, chain, sides_of
from dbojax.base import RoundProtocol, Tree


def protocol(
    optimizer: optax.GradientTransformation | list[optax.GradientTransformation],
    loss: Callable[[Tree, Tree], jax.Array],
    params: Tree,
    *,
    sample: Callable[[jax.Array, Tree], Tree] | None = None,
    views: bool = False,
) -> RoundProtocol:
    """Return the round of an optimizer, for clients on separate hosts.

    A round is one exchange: one gradient, or ``every`` steps of :func:`local_updates`.
    Each client holds a replica of the parameters and of the optimizer's state, and
    updates it from the server's compressed broadcasts. With :func:`cd_adam_plus`, or
    without a compressed downlink, the server alone runs the optimizer.
    :class:`~dbojax.distributed.rounds.Server` says how a client catches up.

    Args:
        optimizer: :func:`cd_adam`, :func:`cd_adam_plus`, :func:`ef21_sgdm`,
            :func:`local_updates`, or a list of transforms that begins with
            :func:`communicate`. It needs ``nodes=n`` and one of the channels
            ``server``, ``ef14``, ``ef21``, ``diana`` and ``smoothed``.
        loss: function ``(params, batch) -> scalar`` of one client.
        params: initial parameters, without a worker axis.
        sample: function ``(key, one client's data) -> batch``, called for each
            gradient. By default all gradients of a round use the whole batch.
        views: for low participation, as in :func:`dbojax.federated.protocol`.

    Returns:
        A protocol whose ``model`` returns the parameters.

    Raises:
        ValueError: if the optimizer cannot be split between a server and clients.

    Examples:
        >>> tx = dbo.optim.cd_adam(0.5, dbo.compressors.sign(), nodes=2)
        >>> p = protocol(tx, lambda w, b: jnp.sum((w - b) ** 2), jnp.zeros(2))
        >>> key, server, own = jax.random.key(0), p.init_server(), p.init_client()
        >>> messages = p.send(key, server, {1: False})  # client 0 is absent
        >>> answer, own = p.answer(key, 0, 1, own, messages[1], jnp.ones(2))
        >>> server, counted = p.aggregate(key, server, {1: answer})
        >>> counted.tolist(), p.model(server).round(3).tolist()
        ([False, True], [0.5, 0.5])
    """
    listed = isinstance(optimizer, list) and optimizer
    sides = sides_of(chain(*listed) if listed else optimizer)
    _check.function(loss, "loss", "params", "batch")
    n = sides.workers
    if n is None:
        raise ValueError("`optimizer` needs the number of clients. Pass it `nodes=n`.")
    params = _trees.floating(_trees.arrays(params, "params"), "params")
    return of_exchange(of_sides(sides, loss, params, sample), n, params, views)


def of_sides(
    sides: Sides, loss: Callable, params: Tree, sample: Callable | None = None
) -> Exchange:
    """Return the exchange of an optimizer."""
    after = optax.chain(*sides.after) if sides.after else optax.identity()

    def init(params):
        shared, local = sides.init(params)
        return shared, after.init(shared), local, optax.tree.zeros_like(shared)

    def work(loss, sample, key, client, shared, local, uplink, data):
        def gradient(step, point):
            own = jax.random.fold_in(jax.random.fold_in(key, client), step)
            return jax.grad(loss)(point, sample(own, data) if sample else data)

        local = _trees.reseed(local, client)  # all clients start with the same keys
        return sides.work(gradient, params, shared, local, uplink)

    def move(mean, state, shared):
        updates, state = after.update(mean, state, shared)
        return optax.apply_updates(shared, updates), state

    return Exchange(
        lambda _: ends_of(sides.channel, "`optimizer`"),
        init,
        key=lambda key, t: sides.key(params, t),
        work=functools.partial(work, loss, sample),
        stand_in=functools.partial(work, lambda w, _: _trees.norm(w), None),
        move=move,
        at_server=sides.at_server,
        needs=lambda shared: shared,
        view=View(),
        stores=True,
    )
