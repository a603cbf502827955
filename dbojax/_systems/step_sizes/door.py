"""The door of EF-SOBA+ and C²DFB+: checks, precision, joined variables and traits.

Every call of a user passes through it, so the steps behind it check nothing.
"""

import functools
from collections.abc import Callable
from types import UnionType
from typing import Any

import jax

from dbojax import _joined, nodes
from dbojax._compose.compose import solution_of
from dbojax._compose.phases import check_batch
from dbojax._helpers import _check, _precision, _trees
from dbojax._helpers._lower_level import LowerLevel, solving
from dbojax._helpers._traits import declare
from dbojax._systems.step_sizes.rule import Rule
from dbojax._systems.step_sizes.upper import Plan
from dbojax._tracing import cache as programs
from dbojax.base import Algorithm, Metrics, State, Tree, Variables


def method(
    bare: Algorithm,
    plan: Plan,
    rule: Rule,
    memory: type | UnionType,
    rounds: int,
    is_common: bool = False,
    **joining: Any,
) -> Algorithm:
    """Return a method for users, given an ``init`` and a ``step`` that check nothing.

    Args:
        bare: these two functions, which also take joined variables.
        plan: of x.
        rule: of y and z.
        memory: the type of the state's ``memory``.
        rounds: the number of inner batches that a step reads.
        is_common: whether all nodes hold the same variables, as with a server.
        joining: keywords of `_joined.algorithm`.
    """
    begin = programs.initializer(lambda x, y: _trees.copied(bare.init(x, y)))

    def init(x: Tree, y: Tree) -> State:
        start = _trees.start(x, y)
        return begin(*(nodes.common(start) if is_common else start))

    @_precision.highest_unless_set
    @functools.wraps(bare.step)
    def step(
        key: jax.Array, state: State, batch: Tree, *mask: Any, **named: Any
    ) -> tuple[State, Metrics]:
        _check.key(key)
        state = _checked(init, state, memory)
        check_batch(rule.problem, state, batch, rounds)
        return bare.step(key, state, batch, *mask, **named)

    made = _joined.algorithm(init, step, large=True, **joining)
    # `run` checks a state before it scans the steps.
    declare(made.step, upgraded=functools.partial(_checked, made.init, memory=memory))
    made = made.with_solution(solution_of(rule.oracle))
    declare(
        *made,
        local_steps=plan.local_steps,
        replicas=Variables._fields if is_common else (),
    )
    steps = plan.given_steps if plan.optimizer is None else None
    level = LowerLevel(rounds=rounds, bounds=plan.bounds, steps=steps)
    return solving(made, level, rule.problem)


def _checked(init: Callable, state: State, memory: type | UnionType) -> State:
    """Return a state whose ``memory`` has this type, or raise a ``ValueError``."""
    if isinstance(getattr(state, "memory", None), memory):
        return state
    # A pickle does not hold its method, so one of 0.4 brings its upgrade along.
    strategy = getattr(state, "strategies", {}).get("x")
    old: Any = getattr(strategy, "optimizer", None)
    message = "`state` is of another method. Write `method.init(x, y)`."
    _check.that(hasattr(old, "upgrade"), message)
    return old.upgrade(state, init)
