"""The step of a composed method, as real clients run it."""

from typing import Any, NamedTuple, NoReturn

import jax
import jax.numpy as jnp
import optax

from dbojax._compose import tie as _tie
from dbojax._compose.phases import numbered_keys
from dbojax._helpers import _trees
from dbojax._helpers._traits import refuse_wrappers
from dbojax._rounds.steps import ServerStep, View
from dbojax.base import (
    InnerBatches,
    Oracle,
    State,
    Strategy,
    Tree,
    Variables,
)
from dbojax.nodes._padded import for_personal
from dbojax.oracles import Estimated
from dbojax.oracles._scheduled import check_unscheduled


class _Replica(NamedTuple):
    """The part of a `BilevelState` that is equal at all workers."""

    x: Tree
    y: Tree
    z: Tree
    strategies: dict[str, State]


def server_step_of(
    oracle: Oracle, sides: dict, participants: int | None, tie: Any
) -> ServerStep:
    """Return a step that is one exchange with a server, for real clients.

    A variable whose sides are None stays at the workers, and takes `local_update`.
    """
    moving, personal = list(sides), [name for name in sides if sides[name] is None]
    sides = {name: side for name, side in sides.items() if side is not None}

    def own_variables(state: State) -> Variables:
        return Variables(*(state[1][n] if n in personal else None for n in "xyz"))

    def variables(replica):
        return Variables(replica.x, replica.y, replica.z)

    def each(function: str, *arguments) -> tuple[dict, dict]:
        """Call a function of each strategy; return the first and the second results."""
        pairs = {
            n: getattr(s, function)(*(a[n] for a in arguments))
            for n, s in sides.items()
        }
        return {n: p[0] for n, p in pairs.items()}, {n: p[1] for n, p in pairs.items()}

    def init(x, y):
        z, memory = oracle.init(x, y)
        check_unscheduled(memory)
        start = Variables(x, y, z)._asdict()
        common, own = each("init", start)
        own |= {name: start[name] for name in personal}
        shared = start | dict.fromkeys(personal)
        return _Replica(**shared, strategies=common), (memory, own)

    def keys(key):
        key_phase, key_mask = numbered_keys(key, 2)
        names = "oracle", *moving
        moves = zip(names, numbered_keys(key_phase, len(names)), strict=True)
        return dict(moves, participants=key_mask)

    def work(key, worker, replica, state, batch):
        key, (memory, own) = _trees.threefry(keys(key)["oracle"]), state
        if isinstance(batch, InnerBatches) and not Estimated.within(memory):
            batch = batch.outer
        key = jax.random.fold_in(key, worker)
        batch, reading = for_personal(batch) if personal else (batch, lambda f: f)
        point = variables(replica)._replace(**{name: own[name] for name in personal})
        directions, memory = reading(oracle.directions)(key, *point, memory, batch)
        along = Variables(*directions)._asdict()
        if personal and (estimated := Estimated.within(memory)):
            along["x"] = _nan_if_discarded(along["x"], estimated)
        moved = {name: optax.tree.sub(own[name], along[name]) for name in personal}
        signals, senders = each("send", along, own)
        return signals, (memory, own | moved | senders)

    def projected(seen: Variables, fixed: Tree) -> Variables:
        inside = {name: s.project(getattr(seen, name)) for name, s in sides.items()}
        return seen._replace(**inside)

    def move(replica, means, _):
        moved, common = each("move", means, replica.strategies, replica._asdict())
        if "y" in moved:
            moved["y"] = _tie.moved(tie, moved["y"], replica.y, replica.z)
        return replica._replace(**moved, strategies=common)

    return ServerStep(
        {name: side.channel for name, side in sides.items()},
        participants,
        init,
        keys,
        work,
        move,
        variables,
        like=lambda replica: {name: getattr(replica, name) for name in sides},
        needs=variables,
        rehearse=lambda along: each("send", along, each("init", along)[1])[0],
        solution=oracle.solution,
        personal=own_variables if personal else None,
        at_server={n: side.at_server for n, side in sides.items() if side.at_server},
        view=View(variables, projected),
    )


def _nan_if_discarded(direction: Tree, estimated: Estimated) -> Tree:
    """Undo the zeros that replace an estimate which is not finite.

    A server sees no ``metrics.ok``, so it must leave this client out, and report it.
    """
    is_discarded = (estimated.ok == 0) & (_trees.norm(direction) == 0)
    return jax.tree.map(lambda a: jnp.where(is_discarded, jnp.nan, a), direction)


def refuse(moves: dict[str, Strategy], *_: Any) -> NoReturn:
    """Say why real clients cannot run the method of these strategies."""
    for name, strategy in moves.items():
        refuse_wrappers("real clients", f"the strategy of {name}", strategy)
    raise ValueError(
        "`method` must be of the SOBA family with a server: one `Phase` of one round "
        "of `dbo.strategies.allreduce`, without `local_steps`, `shared` and `known`. "
        "A personal y and its z need `local_update`, and no `tie`."
    )
