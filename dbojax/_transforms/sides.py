"""The two sides of a transform with a server: at a worker, and after the mean."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import optax

from dbojax._helpers._traits import declare, for_clients
from dbojax.base import Channel, State, Tree


class Sides(NamedTuple):
    """The computations before and after the exchange of a transform."""

    workers: int | None
    channel: Channel
    key: Callable[[Tree, jax.Array], jax.Array]  # (params, round) -> key of the channel
    # Initial parameters -> (shared parameters, a worker's state outside the channel).
    init: Callable[[Tree], tuple[Tree, State]]
    # (gradient, like, shared parameters, state, channel's state) -> (v, state,
    # channel's state). `gradient(step, params)` is the worker's gradient in a local
    # step, `like` has the dtypes of its parameters, and v goes into the channel.
    work: Callable[..., tuple[Tree, State, State]]
    after: tuple[optax.GradientTransformation, ...] = ()  # applied to the mean of v
    # Applied to the mean before the server sends it, and so before `after`.
    at_server: optax.GradientTransformation | None = None


def with_sides(tx: Any, sides: Callable[[], Sides]) -> Any:
    """Attach a function that returns the sides, or raises if there are none."""
    declare(tx.init, tx.update, sides=sides)
    return tx


def sides_of(tx: Any) -> Sides:
    """Return the sides of a transform."""
    functions = (getattr(tx, name, None) for name in ("init", "update"))
    sides = for_clients("`optimizer`", *functions).sides
    if sides is None:
        raise ValueError(
            "`optimizer` must be `cd_adam`, `cd_adam_plus`, `ef21_sgdm`, "
            "`local_updates`, or a list of transforms that begins with `communicate`. "
            "In place of `optax.chain(communicate(...), tx)`, pass "
            "`[communicate(...), tx]`."
        )
    return sides()


def chain(
    exchange: optax.GradientTransformation, *after: optax.GradientTransformation
) -> optax.GradientTransformationExtraArgs:
    """Return ``optax.chain(exchange, *after)``, which keeps the sides."""

    def sides() -> Sides:
        first = sides_of(exchange)
        if first.after and after:
            raise ValueError("Only `communicate` can be followed by other transforms.")
        return first._replace(after=first.after + after)

    return with_sides(optax.chain(exchange, *after), sides)
