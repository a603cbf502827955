"""Continue from the states that the "+" forms had in dbojax 0.4 and 0.5.

In 0.5, C²DFB+ and EF-SOBA+ could restart. The counters and the saved point of restarts
are dropped, and the dual variable of C²DFB+'s preconditioner starts at zero.

In 0.4, they had another rule for step sizes. Every array that both states have
keeps its meaning: x, y, z, the step, and the trackers and copies of gossip. The others
start as in a new run, so x waits until the rule has measured the problem. RAFBO+ had
no error-feedback buffers, which start at zero.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import jax
import optax

from dbojax._helpers import _check
from dbojax.base import Algorithm, State

# The leaves of a strategy's state that only the earlier rule had.
_RETIRED = re.compile(
    r"\.shared$|\.memory\.(curvature|smoothness|first|along_z|oracle)"
    r"|\.strategies\['[xyz]'\]\.(optimizer|channel\.(workers|down))"
)
_OF_RESTARTS = re.compile(r"\.monitor\.(restarts|above)$|\.(rule|memory)\.settled\[")


class Upper(NamedTuple):
    """State of x's optimizer in pickles."""

    adam: Any
    course: Any
    pace: Any
    start: Any
    bounds: Any
    growth: Any
    ease: Any


class Lower(NamedTuple):
    """State of the optimizer of y or z in pickles."""

    mean: Any
    square: Any
    recent: Any


def _read_as(build: Callable) -> type:
    """Return a class whose pickled named tuples load as ``build(fields)``."""
    return type("Pickled", (), {"__new__": lambda _, *fields: build(fields)})


def without_fields(new: type, *gone: int) -> type:
    """Return the class of pickles that also had fields at these positions."""
    return _read_as(lambda old: new(*(a for i, a in enumerate(old) if i not in gone)))


def with_dual(new: type) -> type:
    """Return the class of C²DFB+'s pickles, whose last field served restarts."""
    return _read_as(lambda old: new(*old[:-1], optax.tree.zeros_like(old[3])))


def migrates(saved: Collection[Any], wanted: Collection[str]) -> bool:
    """Return whether leaves of these names are an earlier form of the wanted ones."""
    gone = [str(name) for name in saved if name not in wanted]
    new = [name for name in wanted if name not in saved]
    if any(name.endswith(".strategies['x'].optimizer.ease") for name in gone):
        is_ours = any(name.endswith(".monitor.ceiling") for name in new)
        return is_ours and all(map(_RETIRED.search, gone))
    if gone and all(map(_OF_RESTARTS.search, gone)):
        return all(".memory.dual" in name for name in new)
    return (
        bool(new)
        and not gone
        and all(
            re.search(r"\.uplink\['[xyz]'\](?!\.(workers|server|down))", n) for n in new
        )
    )


def upgraded(init: Callable, state: State, memory: type) -> State:
    """Return a state whose ``memory`` has this type, also from an unpickled one."""
    strategy = getattr(state, "strategies", {}).get("x")
    if isinstance(getattr(strategy, "optimizer", None), Upper):
        old = dict(jax.tree.leaves_with_path(state))
        return jax.tree.map_with_path(old.get, init(state.x, state.y))
    _check.that(
        isinstance(getattr(state, "memory", None), memory),
        "`state` is of another method. Write `method.init(x, y)`.",
    )
    return state


def upgrading(init: Callable, step: Callable, memory: type) -> Algorithm:
    """Return a method whose state ``run`` upgrades before it scans the steps."""
    vars(step)["upgraded"] = functools.partial(upgraded, init, memory=memory)
    return Algorithm(init, step)
