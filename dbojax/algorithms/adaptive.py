"""Step sizes that follow the lower level's smoothness, and a method built on them."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _check, _trees, nodes, oracles
from dbojax._derivatives import Curvature, measure, products, unmeasured
from dbojax.algorithms.compose import Phase, Shared, clipped, compose, size_at
from dbojax.algorithms.settings import StepSize
from dbojax.algorithms.step_rule import AdaptiveSteps
from dbojax.base import (
    Algorithm,
    Calls,
    Channel,
    Oracle,
    Problem,
    State,
    Tree,
    by_level,
)
from dbojax.strategies import allreduce, exact_diffusion, gradient_tracking

__all__ = ["adaptive"]


def under_rule(
    rule: AdaptiveSteps | None, upper_step: Any, channel: Channel
) -> tuple[Any, Callable[..., Algorithm]]:
    """Return the step of x and the ``compose`` that a method uses under a step rule."""
    if rule is None:
        return upper_step, compose
    _check.kind(rule, AdaptiveSteps, "step_rule", "dbo.algorithms.AdaptiveSteps(400)")
    _check.that(
        not (callable(upper_step) or isinstance(upper_step, tuple)),
        "`upper_step` must be a number with `step_rule`, which has its own optimizer "
        "and schedule.",
    )
    _check.positive(upper_step, "upper_step")
    adam = _floored_adam(upper_step, rule.steps, rule.decay)
    warm_up = optax.scale_by_schedule(
        lambda count: jnp.minimum(1, 10 * (count + 1) / rule.steps)
    )
    return optax.chain(adam, warm_up), _normalizing(channel, guarded=True)


def _normalizing(channel: Channel, guarded: bool) -> Callable[..., Algorithm]:
    """Return a ``compose`` that divides the directions of y and z by the smoothness."""
    delay = 0 if channel.kind == "server" else None

    def normalized(
        problem: Problem, oracle: Oracle, *phases: Phase, participants: int | None
    ) -> Algorithm:
        _check.that(
            participants is None,
            "Adaptive step sizes need all nodes. Omit `participants`.",
        )
        shared = Shared(_smoothness(problem), jnp.max, delay)
        return compose(problem, _scaled(oracle, guarded), *phases, shared=shared)

    return normalized


class _Scaled(NamedTuple):
    """State of the oracle at one node."""

    oracle: State  # of the unscaled directions
    curvature: Curvature  # of the node's own lower loss
    smoothness: jax.Array  # lambda, equal at all nodes
    first: jax.Array  # lambda in the first step


def adaptive(
    problem: Problem,
    *,
    channel: Channel,
    lower_channel: Channel | None = None,
    upper_step: StepSize,
    steps: int | jax.Array,
    lower_step: StepSize | None = None,
    linear_step: StepSize | None = None,
    oracle: Oracle | None = None,
    clip: float = math.inf,
    participants: int | None = None,
    momentum: float | jax.Array = 0.9,
    decay: float | jax.Array = 0.99,
) -> Algorithm:
    r"""Update x, y and z together; only the step size of x has to be chosen.

    The nodes measure the largest eigenvalue of any node's lower Hessian,

    .. math::
        \lambda \leftarrow \max\big(\max_i \|\nabla^2_{yy} g_i\|,\; 0.98 \lambda\big).

    y and z move along :math:`d_y / \lambda` and :math:`d_z / \lambda` with momentum.
    They use exact diffusion, or gradient tracking over compressed channels. x uses Adam
    with gradient tracking. With a server, all three move along the mean directions.

    With ``dbo.oracles.finite_difference`` and ternary messages, this is a variant of
    C²DFB without inner rounds. It needs only gradients and sends 1.6 bits per number.

    Args:
        problem: objectives of one node; the lower one is strongly convex in y.
        channel: sends x, over a graph or with a server.
        lower_channel: sends y and z; by default ``channel``.
        upper_step: step size of x. Each entry of x moves by about ``upper_step`` per
            step in the first half of the run. In the second half the step size decays
            to zero, so that y reaches the lower solution. This decay also multiplies a
            schedule.
        steps: number of steps of the run.
        lower_step: step size of y in units of :math:`1 / \lambda`. The default is 1, or
            0.3 over compressed channels.
        linear_step: step size of z in units of :math:`1 / \lambda`; by default
            ``lower_step``.
        oracle: directions; by default ``dbo.oracles.soba(problem)``.
        clip: largest norm of z at a node; a longer z is scaled down.
        participants: must be None, since all nodes take part in each step.
        momentum: momentum of y and z, in [0, 1).
        decay: decay rate of Adam's mean of squares, in (0, 1).

    Returns:
        An algorithm whose steps do not change when the lower loss is multiplied by a
        constant.

    Examples:
        >>> task = dbo.tasks.quadratic(n=4, dx=3, dy=5)
        >>> mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
        >>> method = adaptive(task.problem, channel=dbo.channels.exact(mix),
        ...                   upper_step=0.1, steps=300)
        >>> state = method.init(*dbo.replicate((task.x0, task.y0), 4))
        >>> state, _ = dbo.run(method, jax.random.key(0), state, task.batch, 300)
        >>> loss = task.exact.value(dbo.node_mean(state.x))
        >>> bool(loss < 1.001 * task.exact.value(task.exact.x_star))
        True

    References:
        Directions of SOBA, arXiv:2201.13409, and Adam, arXiv:1412.6980. Exchanging the
        smoothness, and using it as the unit of the lower steps, are our additions.
    """
    _check.positive(upper_step, "upper_step")
    lower_channel = lower_channel or channel
    server = channel.kind == "server"
    compressed = lower_channel.kind == "compressed"
    if lower_step is None:
        lower_step = 0.3 if compressed else 1.0
    if linear_step is None:
        linear_step = lower_step
    upper_rule = allreduce if server else gradient_tracking
    # Compression errors would add up in the dual variable of exact diffusion.
    lower_rule = upper_rule if server or compressed else exact_diffusion
    x = upper_rule(channel, _floored_adam(upper_step, steps, decay))
    y = lower_rule(lower_channel, optax.sgd(lower_step, momentum))
    z = lower_rule(lower_channel, optax.sgd(linear_step, momentum))
    method = _normalizing(channel, guarded=False)(
        problem,
        oracles.soba(problem) if oracle is None else oracle,
        Phase(x=x, y=y, z=clipped(z, clip)),
        participants=participants,
    )

    def step(key, state, batch):
        new, metrics = method.step(key, state, batch)
        # Shorten the steps of x while the smoothness is more than ten times its initial
        # value. Otherwise a loss such as exp(x) y^2 may overflow.
        growth = new.memory.smoothness / new.memory.first
        moved = jax.tree.map(jnp.subtract, new.x, state.x)
        moved = nodes.scale(jnp.minimum(1, (10 / growth) ** 2), moved)
        return new._replace(x=jax.tree.map(jnp.add, state.x, moved)), metrics

    return Algorithm(method.init, step).with_solution(method.solution)


def _smoothness(problem):
    """Return a function that measures the largest eigenvalue of a lower Hessian."""

    def local(key, x, y, z, memory, batch):
        del key, z
        _, lower_batch = by_level(batch)

        def product(v):
            _, (_, hessian) = products(problem.lower, x, y, lower_batch, v)
            return hessian

        curvature = measure(product, memory.curvature)
        return curvature.largest, memory._replace(curvature=curvature)

    return local


def _scaled(oracle: Oracle, guarded: bool) -> Oracle:
    """Divide the directions of y and z by the shared smoothness.

    That value is several steps old, and the smoothness can grow tenfold meanwhile. If
    ``guarded``, a node uses its own current value where that is larger.
    """

    def init(x, y):
        z, memory = oracle.init(x, y)
        return z, _Scaled(memory, unmeasured(y), jnp.zeros(()), jnp.zeros(()))

    def directions(key, x, y, z, memory, batch, shared):
        raw, state = oracle.directions(key, x, y, z, memory.oracle, batch)
        smoothness = jnp.maximum(shared, 0.98 * memory.smoothness)
        if guarded:
            smoothness = jnp.maximum(smoothness, memory.curvature.largest)
        first = jnp.where(memory.first > 0, memory.first, smoothness)
        d_x, *others = raw
        d_y, d_z = jax.tree.map(lambda d: _trees.times(1 / smoothness, d), others)
        return (d_x, d_y, d_z), _Scaled(state, memory.curvature, smoothness, first)

    calls_x, calls_y, calls_z = oracle.calls
    calls_x += Calls(products=1)  # for the smoothness: once per step, as x moves
    return Oracle(init, directions, (calls_x, calls_y, calls_z), oracle.solution)


class _Adam(NamedTuple):
    """State of Adam with a lower bound for its denominator."""

    mean: Tree  # average of the directions
    square: Tree  # average of their squares
    largest: jax.Array  # largest root mean square of `mean` so far
    step: jax.Array  # int32, number of updates so far


def _floored_adam(step_size, steps, decay) -> optax.GradientTransformation:
    """Return Adam with a lower bound for its denominator, and a decaying step size.

    The step size is constant in the first half of the run, and decays linearly to zero
    in the second. The lower bound is 1 % of the largest mean direction so far. Without
    it, Adam would take full steps in entries whose derivative has vanished.
    """

    def init(params):
        zeros = jax.tree.map(jnp.zeros_like, params)
        return _Adam(zeros, zeros, jnp.zeros(()), jnp.zeros((), jnp.int32))

    def update(updates, state, params=None):
        del params
        mean = _trees.averaged(0.1, state.mean, updates)
        squares = jax.tree.map(jnp.square, updates)
        square = _trees.averaged(1 - decay, state.square, squares)
        size = _trees.norm(mean) / math.sqrt(max(1, _trees.size(mean)))
        largest = jnp.maximum(state.largest, size)
        done = state.step.astype(float)
        rate = size_at(step_size, state.step)
        rate = rate * jnp.clip(2 * (steps - done) / steps, 0, 1)

        def move(m, s):
            m = m / (1 - 0.9 ** (done + 1))
            s = s / (1 - decay ** (done + 1))
            return (-rate * m / (jnp.sqrt(s) + 0.01 * largest + 1e-30)).astype(m.dtype)

        moves = jax.tree.map(move, mean, square)
        return moves, _Adam(mean, square, largest, state.step + 1)

    return optax.GradientTransformation(init, update)
