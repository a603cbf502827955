"""The control variates of `channels._corrections` around an optax transform."""

import functools
from typing import Any

import optax

from dbojax import nodes
from dbojax._strategies.parts import split_extra
from dbojax._transforms.states import memory_like, state_like
from dbojax.base import Channel, State, Tree
from dbojax.channels import _drift
from dbojax.channels._corrections import Corrections, _Worker


def like_params(channel: Channel, placeholder: Any) -> Corrections:
    """Return the state for ``optax.tree.map_params``."""
    signals = channel._replace(init=lambda known: channel.init((known, ())))
    worker = state_like(_Worker, control=placeholder, total=placeholder)
    return Corrections(worker, placeholder, memory_like(signals, placeholder))


def unforced(
    inner: Any, extra: dict, n: int | None, states: State, params: Tree
) -> Tree:
    """Return `_drift.unforced` of each worker's optimizer."""
    update, rows = split_extra(inner.update, extra, n)

    def of_worker(rows: list, state: State, params: Tree) -> Tree:
        own = optax.GradientTransformation(inner.init, functools.partial(update, rows))
        return _drift.unforced(own, state, params)

    return nodes.vmap(of_worker)(rows, states, params)
