"""C²DFB+ and EF-SOBA+: our forms of both systems, which need no step sizes."""

from __future__ import annotations

from typing import Any, Literal

import jax.numpy as jnp
import numpy as np
import optax

from dbojax import (
    _check,
    _trees,
    channels,
    compressors,
    nodes,
    oracles,
)
from dbojax.algorithms._moves import Momentum, Speeds, lower_rule, upper_rule
from dbojax.algorithms._smoothness import inner, normalized
from dbojax.algorithms.c2dfb import EXACT_GAMMA, mix_of
from dbojax.algorithms.compose import Phase, one_number
from dbojax.base import (
    Algorithm,
    Channel,
    Compressor,
    Oracle,
    Problem,
    Progress,
)
from dbojax.mixing import Mix
from dbojax.strategies import allreduce, gradient_tracking

__all__ = ["c2dfb_plus", "ef_soba_plus"]

Messages = Compressor | Literal["blockwise"] | None

# With a server, compression makes all directions look like noise, so the momentum is
# plain. On a graph, that would amplify the noise of a batch in all ten rounds. There x
# takes longer steps, since each node's Adam divides by more noise.
_SERVER = Speeds(3.5, 0.012, 0.8), Momentum(0.5, 9.0, 0.05, cautious=False)
_GRAPH = Speeds(7.0, 0.01, 2.0), Momentum(0.3, 30.0, 0.01, cautious=True)


def ef_soba_plus(
    problem: Problem,
    steps: int,
    *,
    compressor: Messages = "blockwise",
    reach: float = 1.0,
) -> Algorithm:
    r"""EF-SOBA+: SOBA with a server, without step sizes, compressed in both directions.

    This form is ours, not the paper's. The workers send the directions of
    :func:`soba`, and the server sends back their means, both with the error feedback of
    :func:`~dbojax.channels.ef14`. Then every worker takes the same step:

    - x moves by Adam, in units of the size of each leaf, or of 1 if x starts at zero.
      The step size warms up, and decays to zero in the second half of the run. Steady
      moves are slowed if the lower level is ill-conditioned, and all moves for good
      while x circles.
    - y and z move with momentum, in units of 1 / L. A power iteration measures L, the
      smoothness of g. While L is above three times its first value, entries of x that
      are four units from their start go no further.
    - z shrinks while :math:`z^\top \nabla^2_{yy} g\, z > z^\top \nabla_y f`. At the
      solution both are equal; a z that is too long makes x exploit its error.

    Multiplying an objective by a positive constant does not change the rule.
    ``history.problems()`` says if the rule did not work, and what to change.

    Args:
        problem: objectives of one worker; the lower one is strongly convex in y.
        steps: number of steps of the run. x does not move after them.
        compressor: a contraction for all messages, or None. By default they have three
            levels in blocks of 256, see :func:`~dbojax.compressors.blockwise`. Those of
            y and z are rotated; those of x are not, since Adam would amplify the noise
            in small entries.
        reach: factor of the units of x, e.g. 100 if its entries must move by hundreds.

    Returns:
        An algorithm whose metrics have ``progress``. A step takes two Hessian-vector
        products more than SOBA's, and three more numbers in each direction.

    Examples:
        >>> task = dbo.tasks.quadratic(n=4, dx=3, dy=5)
        >>> method = ef_soba_plus(task.problem, steps=400)
        >>> state = method.init(*dbo.replicate((task.x0, task.y0), 4))
        >>> state, history = dbo.run(method, jax.random.key(0), state, task.batch, 400)
        >>> loss = task.exact.value(state.x[0]) / task.exact.value(task.exact.x_star)
        >>> bool(loss < 1.01), history.problems()
        (True, [])
    """
    _check_options(problem, steps, reach)
    upper, lower = (
        channels.ef14(each, each) if each else channels.server()
        for each in _compressors(compressor)
    )
    speeds, momentum = _SERVER
    x = allreduce(upper, upper_rule(speeds, steps, reach))
    y = allreduce(lower, lower_rule(momentum, steps))
    oracle, phase = _with_excess(oracles.soba(problem)), Phase(x=x, y=y, z=y)
    method = normalized(
        problem, oracle, phase, server=True, reduce=jnp.mean, watchful=True
    )
    return _watched(_shrinking(method), reach)


def c2dfb_plus(
    problem: Problem,
    steps: int,
    *,
    graph: np.ndarray | Mix,
    compressor: Messages = "blockwise",
    reach: float = 1.0,
    inner_steps: int = 10,
) -> Algorithm:
    """C²DFB+: C²DFB without step sizes, and with all messages compressed.

    This form is ours, not the paper's. As in :func:`c2dfb`, a step moves x once and
    then y and z in inner rounds, all by gradient tracking over
    :func:`~dbojax.channels.choco`. The directions are the finite differences of
    :func:`~dbojax.oracles.finite_difference`, because the weight of a penalty has a
    unit. So y estimates the lower solution, and z solves the linear system.

    The step sizes follow the rule of :func:`ef_soba_plus`, at each node. Here z does
    not shrink, L is the largest of any node, and y and z get momentum only as far as
    their directions agree over time. So a node with very few samples, whose L is large,
    slows y and z everywhere.

    Args:
        problem: objectives of one node, with y in float32 or float64.
        steps: number of steps of the run. x does not move after them.
        graph: adjacency matrix of the nodes, e.g. ``dbo.topology.ring(10)``, which gets
            Metropolis weights. For other weights pass ``dbo.mixing.mixer(w)``.
        compressor: as in :func:`ef_soba_plus`. The consensus steps are fixed, and were
            chosen for the default.
        reach: factor of the units of x, e.g. 100 if its entries must move by hundreds.
        inner_steps: number of rounds of y and z per step.

    Returns:
        An algorithm whose metrics have ``progress``. Beside gradients it takes two
        Hessian-vector products per step, for its step sizes.

    Examples:
        >>> task = dbo.tasks.quadratic(n=4, dx=3, dy=5)
        >>> method = c2dfb_plus(task.problem, steps=300, graph=dbo.topology.ring(4))
        >>> state = method.init(*dbo.replicate((task.x0, task.y0), 4))
        >>> state, history = dbo.run(method, jax.random.key(0), state, task.batch, 300)
        >>> loss = task.exact.value(state.x[0]) / task.exact.value(task.exact.x_star)
        >>> bool(loss < 1.01), history.problems()
        (True, [])
    """
    _check_options(problem, steps, reach)
    _check.count(inner_steps, "inner_steps", "rounds")
    mix = mix_of(graph, "c2dfb_plus")

    def gossip(compressor: Compressor | None, gamma: float) -> Channel:
        if compressor is None:
            return channels.exact(mix, gamma)
        return channels.choco(mix, compressor, gamma)

    # Adam moves the nodes apart, so x mixes fully. The rounds would be unstable then.
    upper, lower = map(gossip, _compressors(compressor), (1.0, EXACT_GAMMA))
    speeds, momentum = _GRAPH
    x = gradient_tracking(upper, upper_rule(speeds, steps, reach))
    y = gradient_tracking(lower, lower_rule(momentum, steps * inner_steps))
    phases = Phase(x=x), Phase(y=y, z=y, times=inner_steps)
    method = normalized(
        problem,
        _differences(problem),
        *phases,
        server=False,
        guarded=True,
        watchful=True,
    )
    return _watched(method, reach)


def _check_options(problem: Problem, steps: int, reach: float) -> None:
    _check.kind(problem, Problem, "problem", "dbo.Problem(upper=f, lower=g)")
    _check.count(steps, "steps", "steps")
    _check.positive(reach, "reach")


def _compressors(given: Messages) -> tuple[Compressor | None, Compressor | None]:
    """Return the compressors of x, and of y and z."""
    if not isinstance(given, str):
        return given, given
    _check.that(
        given == "blockwise",
        f"`compressor` must be 'blockwise', None or a Compressor, got {given!r}.",
    )
    return compressors.blockwise(rotate=False), compressors.blockwise()


def _differences(problem: Problem) -> Oracle:
    """Return finite differences that shift y by a hundredth of its length."""

    def at(radius: Any) -> Oracle:
        return oracles.finite_difference(problem, radius, reuse=True)

    def directions(key, x, y, z, memory, batch):
        radius = jnp.maximum(0.01 * _trees.norm(y), 1e-3)
        return at(radius).directions(key, x, y, z, memory, batch)

    return at(1.0)._replace(directions=directions)


def _with_excess(oracle: Oracle) -> Oracle:
    """Make z·d_z, which is z·Hz - z·∇f, the state of an oracle that has none."""

    def init(x, y):
        return oracle.init(x, y)[0], jnp.zeros(())

    def directions(key, x, y, z, memory, batch):
        (d_x, d_y, d_z), _ = oracle.directions(key, x, y, z, (), batch)
        return (d_x, d_y, d_z), inner(z, d_z)

    return oracle._replace(init=init, directions=directions)


def _shrinking(method: Algorithm) -> Algorithm:
    """Average z·Hz and z·d_z, and take from z what it was too long before the step."""

    def step(key, state, batch):
        new, metrics = method.step(key, state, batch)
        along, excess = nodes.node_mean((new.memory.along_z, new.memory.oracle))
        share = jnp.clip(excess / jnp.where(along > 0, along, jnp.inf), 0, 1)
        z = optax.tree.sub(new.z, _trees.scaled(share, state.z))
        memory = new.memory._replace(along_z=0 * new.memory.along_z + along)
        traffic = metrics.traffic | one_number(metrics.traffic, nodes.count(z)) * 2
        return new._replace(z=z, memory=memory), metrics._replace(traffic=traffic)

    return method._replace(step=step)


def _watched(method: Algorithm, reach: float) -> Algorithm:
    """Tell the rule of x what a step has measured of g, and report the progress."""

    def informed(upper, memory, z):
        bound = memory.smoothness * inner(z, z)
        ease = memory.along_z / jnp.where(bound > 0, bound, 1)
        return upper._replace(growth=memory.growth, ease=ease)

    def progress(upper, lower, x, y):
        return Progress(**upper.signs(x, reach), drift=lower.drift(y))

    def step(key, state, batch):
        new, metrics = method.step(key, state, batch)
        x, y = new.strategies["x"], new.strategies["y"]
        upper = nodes.vmap(informed)(x.optimizer, new.memory, state.z)
        signs = nodes.vmap(progress)(upper, y.optimizer, new.x, new.y)
        strategies = new.strategies | {"x": x._replace(optimizer=upper)}
        metrics = metrics._replace(progress=nodes.node_mean(signs))
        return new._replace(strategies=strategies), metrics

    return method._replace(step=step)
