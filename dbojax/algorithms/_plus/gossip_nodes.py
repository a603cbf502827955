"""C²DFB+ around its equations: the nodes as rows of arrays, barriers, and metrics."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax

from dbojax import _joined, nodes
from dbojax._helpers import _trees
from dbojax._helpers._memory import settled
from dbojax._helpers._staging import Stages, in_one_round, staged, stages
from dbojax.algorithms._metrics import measured
from dbojax.algorithms._phases import at_all_nodes, run_phase
from dbojax.algorithms._plus import upper
from dbojax.algorithms._plus.gossip_state import _RuleState
from dbojax.algorithms._plus.rule import Rule
from dbojax.algorithms.compose import BilevelState, Phase, one_number
from dbojax.base import InnerBatches, Metrics, State, Traffic, Tree, Variables
from dbojax.nodes._summaries import pooled, sketch
from dbojax.nodes.axis import repeated


class Node(NamedTuple):
    """What a node reads for its measurements."""

    point: Variables
    strategies: dict[str, State]  # without the states of their channels
    log_norms: Tree  # ℓ
    power: Tree  # π
    dual: Tree  # ψ


@dataclasses.dataclass(frozen=True, eq=False)
class Nodes:
    """The n nodes during one step, with their batch.

    The ``memory`` travels beside the state, whose own field holds that of the oracle.
    """

    plan: upper.Plan
    rule: Rule
    n: int
    inner_steps: int
    batch: Tree

    @functools.cached_property
    def _run(self) -> Callable:
        local = _joined.oracle(self.rule.oracle).directions
        directions = jax.jit(at_all_nodes(local, ()), inline=True)  # traced once
        return functools.partial(run_phase, directions, mask=None, tie=self.rule.tie)

    @staged
    def rounds(
        self, phase: Phase, key: jax.Array, state: BilevelState, memory: _RuleState
    ) -> Stages[tuple[BilevelState, Traffic, Tree]]:
        """Run a phase; return the state, one round's traffic, and x's direction."""
        own = self.rule.memory(memory.monitor.curvatures)
        state = state._replace(memory=repeated(state.y, value=own))
        return (yield from stages(self._run, phase, key, state, self.batch))

    def together(self, x_round: Callable, other: Callable) -> tuple[tuple, tuple]:
        """Return the results of :meth:`rounds` and of an exchange that shares its trip.

        That exchange returns the memory and its traffic.
        """
        (state, *of_round), (memory, sent) = in_one_round(x_round, other)
        state, memory = settled(nodes.one(state[:2]), (state, memory))
        return (state, *of_round), (memory, sent)

    def each(
        self, measure: Callable, key: jax.Array, state: BilevelState, memory: _RuleState
    ) -> Any:
        """Return ``measure(monitor, key, node, batch)`` of all nodes, stacked."""

        @nodes.on_blocks
        def at_nodes(*stacked: Tree, monitor: upper.MonitorState) -> Any:
            return _trees.by_row(functools.partial(measure, monitor), *stacked)

        strategies = {  # the states of channels need not have rows
            name: own._replace(channel=(), tracker_channel=())
            for name, own in state.strategies.items()
        }
        point, batch = Variables(*state[:3]), self.batch
        node = Node(point, strategies, memory.log_norms, memory.power, memory.dual)
        samples = batch.outer if isinstance(batch, InnerBatches) else batch
        return at_nodes(nodes.keys(key, state.y), node, samples, monitor=memory.monitor)

    def ended(
        self,
        state: BilevelState,
        sent: tuple[Traffic, Traffic, Traffic],
        direction: Tree,
        bend: jax.Array,
    ) -> tuple[BilevelState, Metrics]:
        """Return the state at the end of a step, and the step's metrics.

        ``sent`` is the traffic of x, of ℓ, and of one round of y and z.
        """
        state = settled(nodes.one(state[:2]), state)
        traffic = sent[0] + sent[2] * self.inner_steps
        numbers = one_number(traffic, self.n) * state.memory.numbers.shape[1]
        traffic |= sent[1] | numbers
        x_calls, y_calls, z_calls = self.rule.oracle.calls
        calls = x_calls + (y_calls + z_calls) * self.inner_steps
        calls += self.rule.calls(beside_oracle=False)
        point = Variables(state.x, state.y, state.z)
        ends = state.strategies["x"].optimizer.origin, *point
        origin, *sketches = pooled(tuple(map(sketch, ends)))
        metrics = measured(
            self.rule.problem,
            point,
            self.batch,
            direction,
            traffic,
            calls,
            common=(),
            solution=self.rule.oracle.solution,
            sketches=Variables(*sketches),
        )
        origin, x, mean_y = nodes.node_mean((origin, *sketches[:2]))
        size = max(1, _trees.size(nodes.one(state.x)))
        # `progress` takes means over the entries, of which a sketch has fewer.
        origin, x = _trees.scaled(math.sqrt(_trees.size(x) / size), (origin, x))
        spread = metrics.consensus.x / math.sqrt(self.n * size)
        progress = upper.progress(
            self.plan, state.memory.monitor, origin, x, spread, state.step, bend
        )
        drift = upper.drift(metrics.consensus.y, mean_y, self.n)
        return state, metrics._replace(progress=progress._replace(drift=drift))
