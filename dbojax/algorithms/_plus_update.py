"""The update of EF-SOBA+: what a worker measures, and how these numbers move it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax._helpers import _trees
from dbojax.algorithms import _measurements, _rule
from dbojax.algorithms._measurements import Curvatures, Values
from dbojax.algorithms._server_step import Signals
from dbojax.base import Oracle, Problem, Tree, Variables


class _RuleState(NamedTuple):
    """State of the step sizes."""

    monitor: _rule.MonitorState
    log_norms: Tree  # of the preconditioner; with the penalty, of the messages' scales
    upper: _rule.Upper
    lower: tuple[Any, ...]  # of y and z
    speed: jax.Array  # factor of all rates that error feedback delays


class Replica(NamedTuple):
    """The variables, the number of steps so far, and the state of their updates."""

    variables: Variables
    step: jax.Array
    rule: Any


class Update(NamedTuple):
    """Parts 1 to 4 of the manual, without a node axis and without messages."""

    problem: Problem
    plan: _rule.Plan
    oracle: Oracle

    def init(self, x: Tree, y: Tree, speed: jax.Array) -> tuple[Replica, Tree]:
        """Return the first replica, and the vector of a worker's power iteration."""
        x, (z, _) = self.plan.projected(x), self.oracle.init(x, y)
        zeros = optax.tree.zeros_like(_trees.wide(y))
        upper: Any = _rule.upper_rule(self.plan)
        lower = _rule.lower_transform(self.plan)
        moves = upper.init(x), (lower.init(y), lower.init(z))
        rule = _RuleState(_rule.MonitorState.first(), zeros, *moves, speed)
        replica = Replica(Variables(x, y, z), jnp.zeros((), jnp.int32), rule)
        return replica, () if self.plan.lower else zeros

    def floored(self, rule: _RuleState) -> _rule.Plan:
        """Return the plan with the floor of Adam's denominator for these messages."""
        # Sparse messages fill small entries with noise, which Adam must not amplify.
        c = self.plan.constants
        return self.plan._replace(constants=c._replace(floor=c.floor / rule.speed))

    def trial(self, replica: Replica, batch: Tree) -> tuple[jax.Array, jax.Array]:
        """Try a step of x; return the two numbers of `_rule.bend`."""
        (x, y, _), _, rule = replica
        given = self.floored(rule), rule.monitor, rule.upper, x, y, batch
        return _rule.bend(self.problem, *given)

    def measure(
        self, key: jax.Array, replica: Replica, power: Tree, batch: Tree, trial: Any
    ) -> tuple[dict[str, Tree], Tree]:
        """Return a worker's signals, and its next ``power``.

        The signals are the directions, ``"curvatures"`` and ``"values"``. Without the
        penalty, ``"probe"`` is a change of ``log_norms``.
        """
        (problem, plan, oracle), ((x, y, z), step, rule) = self, replica
        (d_x, *d), _ = oracle.directions(key, x, y, z, (), batch)
        signals = dict(zip("xyz", _trees.widened((d_x, *d)), strict=True))
        f, bend = trial
        if plan.lower:
            found, values = _measurements.first_order(f)
        else:
            vectors = rule.log_norms, power, [state.velocity for state in rule.lower]
            weight = rule.monitor.probe_weight(plan.constants)
            found, signals["probe"], power = _measurements.curvatures(
                problem, key, x, y, batch, *vectors, weight, step
            )
            values = _measurements.values(problem, x, y, z, d, batch)
        signals["curvatures"] = jnp.stack(_measurements.packed(found, bend, step))
        signals["values"] = jnp.stack(values)
        return signals, power

    def moves(
        self, replica: Replica, signals: Signals, most: jax.Array | None = None
    ) -> tuple[Variables, _RuleState]:
        """Return the changes of the variables before any bounds, and the new state.

        ``most`` limits the step-size multiplier of x.
        """
        (x, *ws), step, rule = replica
        plan, own = self.plan, self.floored(rule)
        upper: Any = _rule.upper_rule(own)
        sizes = rule.upper.units(plan, x), rule.upper.slopes(own.constants)
        found, bend = _measurements.unpacked(Curvatures(*signals["curvatures"]), step)
        values, effect = Values(*signals["values"]), _rule.unit_effect(x, *sizes)
        monitor = _rule.observe(plan, rule.monitor, found, values, effect, bend)
        if most is not None:
            monitor = monitor._replace(pace=jnp.minimum(monitor.pace, most))
        rule = rule._replace(monitor=monitor)
        of_lower, states = zip(*self._lower(rule, ws, signals), strict=True)
        of_x, adam = upper.update(
            signals["x"], rule.upper, x, monitor=monitor, done=step
        )
        return Variables(of_x, *of_lower), rule._replace(upper=adam, lower=states)

    def _lower(self, rule: _RuleState, ws: list, signals: Mapping[str, Tree]) -> Any:
        lower, monitor = _rule.lower_transform(self.plan), rule.monitor
        size = monitor.step_size(self.plan.constants, monitor.curvatures.largest)
        scales = _measurements.preconditioner(rule.log_norms)
        extra = {"scales": scales, "size": size * rule.speed**0.5}
        given = zip("yz", ws, rule.lower, monitor.curvatures[1:], strict=True)
        for name, w, state, curvature in given:
            own = {} if self.plan.lower else extra | {"curvature": curvature}
            yield lower.update(signals[name], state, w, **own)

    def moved(self, variables: Variables, changes: Variables) -> Variables:
        """Apply changes, and clip x to its bounds."""
        x, y, z = map(optax.apply_updates, variables, changes)
        return Variables(self.plan.projected(x), y, z)
