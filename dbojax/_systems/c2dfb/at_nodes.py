"""C²DFB+ around its equations: the nodes as rows of arrays, barriers, and metrics."""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from dbojax import _joined, nodes
from dbojax._compose.compose import BilevelState, Phase, one_number
from dbojax._compose.metrics import measured
from dbojax._compose.phases import at_all_nodes, run_phase
from dbojax._helpers import _trees
from dbojax._helpers._memory import settled
from dbojax._helpers._staging import Stages, in_one_round, staged, stages
from dbojax._systems.c2dfb.links import Channels
from dbojax._systems.c2dfb.state import _RuleState
from dbojax._systems.step_sizes import upper
from dbojax.base import InnerBatches, Metrics, State, Traffic, Tree, Variables
from dbojax.nodes._summaries import pooled, sketch


class Node(NamedTuple):
    """What a node reads for its measurements."""

    point: Variables
    strategies: dict[str, State]  # without the states of their channels
    log_norms: Tree  # ℓ
    power: Tree  # π
    dual: Tree  # ψ


def for_each(state: BilevelState, numbers: Tree) -> Tree:
    """Repeat numbers for the nodes of a state, without placing them on a mesh."""
    rows = len(jax.tree.leaves(state.y)[0])
    return jax.tree.map(lambda a: jnp.broadcast_to(a, rows), numbers)


@dataclasses.dataclass(frozen=True, eq=False)
class Nodes:
    """The nodes during one step, with their batch.

    The ``memory`` travels beside the state, whose own field holds that of the oracle.
    """

    channels: Channels  # with the plan and the rule
    inner_steps: int
    batch: Tree

    @functools.cached_property
    def _run(self) -> Callable:
        local = _joined.oracle(self.channels.rule.oracle).directions
        directions = jax.jit(at_all_nodes(local, ()), inline=True)  # traced once
        return functools.partial(
            run_phase, directions, mask=None, tie=self.channels.rule.tie
        )

    @staged
    def rounds(
        self, phase: Phase, key: jax.Array, state: BilevelState, memory: _RuleState
    ) -> Stages[tuple[BilevelState, Traffic, Tree]]:
        """Run a phase; return the state, one round's traffic, and x's direction."""
        elapsed = self.channels.plan.elapsed(state.step)
        own = self.channels.rule.memory(memory.monitor.curvatures, elapsed)
        state = state._replace(memory=for_each(state, own))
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
        sent_x: Traffic,
        sent_norms: Traffic,
        sent_lower: Traffic,
        direction: Tree,
        bend: jax.Array,
    ) -> tuple[BilevelState, Metrics]:
        """Return the state at the end of a step, and the step's metrics.

        ``sent_lower`` is the traffic of one round of y and z.
        """
        (plan, rule, *_), n = self.channels, len(self.channels.mix.neighbours)
        state = settled(nodes.one(state[:2]), state)
        traffic = sent_x + sent_lower * self.inner_steps
        numbers = one_number(traffic, n) * state.memory.numbers.shape[1]
        traffic |= sent_norms | numbers
        x_calls, y_calls, z_calls = rule.oracle.calls
        calls = x_calls + (y_calls + z_calls) * self.inner_steps
        calls += rule.calls(beside_oracle=False)
        point = Variables(state.x, state.y, state.z)
        ends = state.strategies["x"].optimizer.origin, *point
        origin, *sketches = pooled(tuple(map(sketch, ends)))
        metrics = measured(
            rule.problem,
            point,
            self.batch,
            direction,
            traffic,
            calls,
            common=(),
            solution=rule.oracle.solution,
            sketches=Variables(*sketches),
        )
        origin, x, mean_y = nodes.node_mean((origin, *sketches[:2]))
        size = max(1, _trees.size(nodes.one(state.x)))
        # `progress` takes means over the entries, of which a sketch has fewer.
        origin, x = _trees.scaled(math.sqrt(_trees.size(x) / size), (origin, x))
        spread = metrics.consensus.x / math.sqrt(n * size)
        progress = upper.progress(
            plan, state.memory.monitor, origin, x, spread, state.step, bend
        )
        drift = upper.drift(metrics.consensus.y, mean_y, n)
        return state, metrics._replace(progress=progress._replace(drift=drift))
