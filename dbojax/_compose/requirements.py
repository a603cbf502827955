"""The requirements of `compose` on its parts."""

import inspect
from typing import Any

from dbojax._helpers import _check
from dbojax._pairings import probes
from dbojax._pairings import rules as pairings
from dbojax._strategies.fixed import is_fixed
from dbojax._strategies.parts import has_replicas, is_common, is_silent, projection_of
from dbojax.base import Oracle, Strategy, Tree, Variables


def check_oracle(oracle: Oracle, moves: dict[str, Strategy], tie: Any) -> None:
    """Check that the oracle suits the strategies of y and z."""
    y, z, is_copy = moves["y"], moves["z"], oracle.solution == "z"
    _check.that(
        not (is_copy and is_fixed(z)) or is_fixed(y),
        "This oracle estimates y*(x) by z, so z cannot be `fixed` while y moves. For "
        "one level, use `dbo.oracles.soba`, whose direction of y is the gradient of g.",
    )
    if not is_fixed(moves["x"]):
        pairings.warn(
            pairings.of_projected_y(oracle, projection_of(y), projection_of(z))
        )
    if tie is not None:
        _check.that(not is_fixed(y), "`tie` moves y, so y cannot be `fixed`.")
        _check.that(
            is_copy,
            "`tie` needs an oracle whose z is a copy of y, e.g. `dbo.oracles.penalty`.",
        )
        _check.that(
            is_common(z) or not is_common(y),
            "With `tie`, z needs `dbo.strategies.allreduce` if y has it.",
        )


def check_phases(phases: tuple, participants: int | None, shared: Any) -> None:
    """Check that each variable has one strategy, which suits the options."""
    moved = [name for phase in phases for name in phase.moves]
    if sorted(moved) != list(Variables._fields):
        raise ValueError(
            "Each of x, y and z needs a strategy in exactly one phase; these phases "
            f"move {moved}. To keep a variable as it is, pass `dbo.strategies.fixed()`."
        )
    if participants is not None:
        _check.count(participants, "participants", "workers")
        _check.that(shared is None, "`shared` needs all nodes. Omit `participants`.")
    for phase in phases:
        _check.count(phase.times, "Phase.times", "rounds")
        for name, strategy in phase.moves.items():
            example = "dbo.strategies.diffusion_cta(channel, optax.sgd(0.1))"
            _check.kind(strategy, Strategy, f"Phase.{name}", example)
            _check.that(
                participants is None or _takes_mask(strategy),
                f"The strategy of {name} needs all nodes in every round, since its "
                "`update` does not name a keyword `mask`. Leave out `participants`, "
                "or use `dbo.strategies.allreduce`, to which a wrapper must pass "
                "`mask` on. For a y at each node, use `dbo.algorithms.personal`.",
            )


def moving(phases: tuple) -> tuple:
    """Return the phases that move a variable, without their fixed ones."""
    phases = tuple(
        p._replace(**{name: None for name, own in p.moves.items() if is_fixed(own)})
        for p in phases
    )
    phases = tuple(phase for phase in phases if phase.moves)
    _check.that(phases, "x, y and z are all `fixed`. Give one of them a strategy.")
    return phases


def _takes_mask(strategy: Strategy) -> bool:
    parameters = inspect.signature(strategy.update).parameters
    forwards = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
    return "mask" in parameters or (forwards and has_replicas(strategy))


@probes.optional
def sharing(
    oracle: Oracle, moves: dict[str, Strategy], shapes: Tree, n: int
) -> str | None:
    """Judge the strategies of y and z, given the stacked shapes of the variables."""
    if is_fixed(moves["x"]):  # no hypergradient can be wrong
        return None
    if is_fixed(moves["z"]) and any(oracle.calls[2]) and not is_fixed(moves["y"]):
        return pairings.FIXED_Z
    if n == 1 or (moves["y"] is moves["z"] and any(oracle.calls[2])):
        return None
    return pairings.of_sharing(oracle, lambda v: not is_silent(moves[v], shapes[v]))
