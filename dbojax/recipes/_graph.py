"""Bilevel and minimax methods for a graph whose nodes share one y."""

from collections.abc import Callable
from functools import partial

import jax
import optax
from optax.tree import add, sub

from dbojax import nodes, oracles, strategies
from dbojax._compose.settings import Step
from dbojax._compose.step_sizes import as_optimizer, as_optimizers
from dbojax._helpers import _check, _printing
from dbojax.algorithms import Phase, compose
from dbojax.base import (
    Algorithm,
    Calls,
    Channel,
    Compressor,
    Oracle,
    Problem,
    State,
    Strategy,
    Tree,
    by_level,
)
from dbojax.recipes._gossip import Graph, gossip

_lead = partial(strategies.exact_diffusion, dual_gain=0.5)


def _moves(
    rule: Callable[..., Strategy], channel: Channel, *steps: Step
) -> list[Strategy]:
    """Return the strategy ``rule(channel, optimizer)`` for each step size."""
    return [rule(channel, as_optimizer(step)) for step in steps]


@_printing.as_call
def lead_soba(
    problem: Problem,
    *,
    graph: Graph,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
) -> Algorithm:
    """LEAD-SOBA: move x, y and z along SOBA's directions by the rule of :func:`lead`.

    References:
        Our combination of LEAD, arXiv:2007.00232, and SOBA, arXiv:2201.13409. Checked
        against no source.
    """
    x, y = _moves(_lead, gossip(graph, compressor, gamma), upper_step, lower_step)
    return compose(problem, oracles.soba(problem), Phase(x, y, y))


@_printing.as_call
def lead_penalty(
    problem: Problem,
    *,
    graph: Graph,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
    penalty: float = 10.0,
) -> Algorithm:
    """LEAD-penalty: :func:`lead_soba` with gradients only.

    The bias is proportional to 1 / ``penalty``. x multiplies the compression errors of
    y and z by the penalty, so a large one oscillates or diverges over compressed
    gossip.

    References:
        Our combination of LEAD, arXiv:2007.00232, and the penalty of :func:`f2sa`.
        Checked against no source.
    """
    x, y = _moves(_lead, gossip(graph, compressor, gamma), upper_step, lower_step)
    return compose(problem, oracles.penalty(problem, penalty), Phase(x, y, y))


def _step_then_mix(
    channel: Channel, optimizer: optax.GradientTransformation
) -> Strategy:
    """Return the strategy T <- W T + D - D_old, V <- W (V - alpha T), in one round."""

    def init(v: Tree) -> State:
        links = channel.init(v), channel.init(nodes.zeros(v))
        return nodes.zeros(v), links, nodes.vmap(optimizer.init)(v)

    def update(key: jax.Array, v: Tree, direction: Tree, state: State) -> tuple:
        offset, (link_v, link_t), inner = state  # the offset is W T - D_old
        (key_v, key_t), tracker = jax.random.split(key), add(offset, direction)
        step, inner = nodes.vmap(optimizer.update)(tracker, inner, v)
        v, link_v, sent_v = channel.send(key_v, optax.apply_updates(v, step), link_v)
        mixed, link_t, sent_t = channel.send(key_t, tracker, link_t)
        return v, (sub(mixed, direction), (link_v, link_t), inner), sent_v | sent_t

    return Strategy(init, update)


@_printing.as_call
def sldbo(
    problem: Problem,
    *,
    graph: Graph,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
    radius: float = 100.0,
) -> Algorithm:
    """SLDBO: track SOBA's directions, and project z onto a ball.

    ``radius`` must exceed the norm of the solution z.

    References:
        Dong, Ma, Yang and Yin, A Single-Loop Algorithm for Decentralized Bilevel
        Optimization, arXiv:2311.08945. Checked against a third party's transcription of
        its Algorithm 1.
    """
    _check.positive(radius, "radius")
    channel = gossip(graph, compressor, gamma)
    x, y = _moves(_step_then_mix, channel, upper_step, lower_step)
    ball = partial(optax.projections.projection_l2_ball, scale=radius)
    z = strategies.projected(y, ball)
    return compose(problem, oracles.soba(problem), Phase(x, y, z))


@_printing.as_call
def dsgda_gt(
    problem: Problem,
    *,
    graph: Graph,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
    penalty: float = 10.0,
    inner_steps: int = 1,
) -> Algorithm:
    """DSGDA-GT: solve the penalized problem by descent and ascent, with tracking.

    y and z take ``inner_steps`` before x moves. The bias is about 1 / ``penalty``.

    References:
        Our formulation, in the manner of Fully First-Order Methods for Decentralized
        Bilevel Optimization, arXiv:2410.19319. Checked against its abstract only.
    """
    _check.count(inner_steps, "inner_steps", "steps")
    channel = gossip(graph, compressor, gamma)
    steps = as_optimizers(upper_step, lower_step, None, inner_steps, inner_steps)
    x, y, z = _moves(strategies.gradient_tracking, channel, *steps)
    lower = Phase(y=y, z=z, times=inner_steps)
    return compose(problem, oracles.penalty(problem, penalty), lower, Phase(x=x))


@_printing.as_call
def sun_dsbo(
    problem: Problem,
    *,
    graph: Graph,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
    penalty: float = 10.0,
    smoothing: float = 10.0,
    growth: float = 0.1,
) -> Algorithm:
    """SUN-DSBO: track the directions of a Moreau envelope, so g need not be convex.

    The last three arguments are those of :func:`dbojax.oracles.moreau`.

    References:
        Our formulation, in the manner of SUN-DSBO: A Structured Unified Framework for
        Nonconvex Decentralized Stochastic Bilevel Optimization (2025). Checked against
        its abstract only.
    """
    channel = gossip(graph, compressor, gamma)
    x, y = _moves(strategies.gradient_tracking_atc, channel, upper_step, lower_step)
    oracle = oracles.moreau(problem, penalty, smoothing, growth)
    return compose(problem, oracle, Phase(x, y, y))


@_printing.as_call
def vrdbo(
    problem: Problem,
    *,
    graph: Graph,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
    terms: int = 10,
    rate: float = 0.1,
) -> Algorithm:
    """VRDBO: track Neumann-series hypergradients with STORM.

    The series has so many ``terms``, and STORM this ``rate``. Each node inverts its own
    Hessian, which is biased on non-IID data, so ``init`` gives a ``BiasWarning``.

    References:
        Our formulation, in the manner of Gao, Gu and Thai (2023), On the Convergence of
        Distributed Stochastic Bilevel Optimization Algorithms over a Network. Checked
        against no source.
    """
    channel = gossip(graph, compressor, gamma)
    x, y = _moves(strategies.gradient_tracking, channel, upper_step, lower_step)
    oracle = oracles.storm(oracles.neumann(problem, terms), rate)
    return compose(problem, oracle, Phase(x, y, strategies.fixed()))


@_printing.as_call
def dm_hsgd(
    problem: Problem,
    *,
    graph: Graph,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
    rate: float = 0.1,
) -> Algorithm:
    """DM-HSGD: seek a saddle point of f with g = -f, by gradient tracking and STORM.

    x ignores how y depends on it, so this solves no other bilevel problem. ``rate`` is
    that of :func:`dbojax.oracles.storm`.

    References:
        Our formulation, in the manner of Xian, Huang, Zhang and Huang (2021), A Faster
        Decentralized Algorithm for Nonconvex Minimax Problems. Checked against no
        source.
    """

    def directions(
        key: jax.Array, x: Tree, y: Tree, z: Tree, memory: State, batch: Tree
    ) -> tuple:
        upper, lower = by_level(batch)
        d_x = jax.grad(problem.upper)(x, y, upper)
        return (d_x, jax.grad(problem.lower, 1)(x, y, lower), z), memory

    calls = Calls(gradients=1), Calls(gradients=1), Calls()
    oracle = oracles.storm(Oracle(lambda x, y: ((), ()), directions, calls), rate)
    channel = gossip(graph, compressor, gamma)
    x, y = _moves(strategies.gradient_tracking_atc, channel, upper_step, lower_step)
    return compose(problem, oracle, Phase(x, y, strategies.fixed()))
