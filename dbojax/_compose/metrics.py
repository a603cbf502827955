"""The metrics of a step, from one small exchange between processes."""

from collections.abc import Collection
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from dbojax import _joined, nodes
from dbojax._helpers import _trees
from dbojax.base import (
    Calls,
    InnerBatches,
    Metrics,
    Participation,
    Problem,
    State,
    Traffic,
    Tree,
    Variables,
    by_level,
)
from dbojax.nodes import _participants
from dbojax.nodes._summaries import counted_mean, pooled, sketch
from dbojax.oracles import Estimated


class LowerMetrics(NamedTuple):
    """Metrics of a step whose x is fixed, which has neither f nor a hypergradient."""

    lower: jax.Array  # mean_i g_i after the step, at the estimate of y*(x)
    consensus: Variables
    traffic: Traffic
    calls: Calls


def measured(
    problem: Problem,
    point: Variables,
    batch: Tree,
    direction: Tree,
    traffic: Traffic,
    calls: Calls,
    *,
    common: Collection[str],
    solution: str = "y",
    memory: State = (),
    only: Participation | None = None,
    mask: Participation | None = None,
    sketches: Variables | None = None,
) -> Any:
    """Return the `Metrics` after a step, or `LowerMetrics` if x is fixed.

    Args:
        problem: objectives of one node.
        point: the stacked x, y and z.
        batch: of the step.
        direction: stacked values whose mean has the norm of x's mean direction; None
            if x is fixed.
        traffic: of the step.
        calls: of the step.
        common: the variables that are equal at all nodes by construction.
        solution: the variable that estimates y*(x).
        memory: of the oracle, which may hold the errors of an estimator.
        only: the nodes whose losses and directions count; the others' directions are 0.
        mask: the participants; the others count only where they are finite.
        sketches: the pooled sketches of ``point``, if the caller has sent them already.
    """
    level = int(direction is None)
    samples = by_level(batch.outer if isinstance(batch, InnerBatches) else batch)[level]
    named, loss = point._asdict(), nodes.vmap(problem[level])

    def evaluated(_: State, named: dict[str, Tree], samples: Tree) -> tuple:
        return loss(*_joined.split((named["x"], named[solution])), samples), ()

    losses, _ = _participants.at_present(evaluated, only, (), named, samples)
    unsent = {} if sketches else named
    values = [sketch(v, equal=name in common) for name, v in unsent.items()]
    estimated = Estimated.within(memory)
    trust = estimated and (estimated.error, estimated.distance, estimated.ok)
    losses, direction, values, trust = pooled(
        (losses, sketch(direction), values, trust)
    )
    present = _participants.flags(mask, losses)
    losses = counted_mean(losses, present)
    consensus = Variables(*map(nodes.consensus_error, sketches or values))
    if level:
        return LowerMetrics(losses, consensus, traffic, calls)
    norm = _trees.norm(counted_mean(direction, present))
    if only is not None:
        share = jnp.asarray(only.mask, float).mean()
        losses, norm = _trees.scaled(1 / share, (losses, norm))
    metrics = Metrics(losses, norm, consensus, traffic, calls, hyperobjective=losses)
    if trust is None:
        return metrics
    error, distance, ok = trust
    return metrics._replace(
        error=error.max(), distance=distance.max(), ok=nodes.node_mean(ok)
    )
