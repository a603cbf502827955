"""Bilevel methods for a graph whose nodes each have their own y. Only x is sent."""

from typing import Any

import jax
import optax

from dbojax import channels, oracles, strategies
from dbojax._compose.settings import Step
from dbojax._compose.step_sizes import as_optimizer
from dbojax._helpers import _check, _printing
from dbojax.algorithms import Phase, compose
from dbojax.base import Algorithm, Channel, Compressor, Oracle, Problem, Strategy, Tree
from dbojax.recipes._gossip import Graph, gossip


def _moves(
    channel: Channel,
    upper_step: Step,
    lower_step: Step,
    decay: optax.Schedule = lambda t: 1.0,
) -> tuple[Strategy, Strategy]:
    """Return gradient tracking for x, and descent without messages for y."""
    of_x, of_y = (
        optax.chain(as_optimizer(step), optax.scale_by_schedule(decay))
        for step in (upper_step, lower_step)
    )
    x = strategies.gradient_tracking(channel, of_x)
    return x, strategies.diffusion_cta(channels.local(), of_y)


@_printing.as_call
def lopa(
    problem: Problem,
    *,
    graph: Graph,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
    average: float = 0.5,
) -> Algorithm:
    """LoPA: take one step of a personal y and z, and track an averaged hypergradient.

    ``average`` is the weight of the newest hypergradient in the moving average.

    References:
        Our formulation, in the manner of LoPA-GT of Niu, Xu, Sun, Huang and Chai
        (2025), arXiv:2312.14690. Checked against its abstract only.
    """
    x, y = _moves(gossip(graph, compressor, gamma), upper_step, lower_step)
    x = strategies.moving_average(x, average)
    return compose(problem, oracles.soba(problem), Phase(x, y, y))


@_printing.as_call
def interact(
    problem: Problem,
    *,
    graph: Graph,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
    terms: int = 20,
) -> Algorithm:
    """INTERACT: take one step of a personal y, and track a Neumann hypergradient.

    The bias falls geometrically with the ``terms`` of the series.

    References:
        Our formulation, in the manner of Liu, Zhang, Khanduri, Lu and Liu (2022),
        arXiv:2207.13283. Checked against its abstract only.
    """
    x, y = _moves(gossip(graph, compressor, gamma), upper_step, lower_step)
    oracle = oracles.neumann(problem, terms)
    return compose(problem, oracle, Phase(x, y, strategies.fixed()))


@_printing.as_call
def diamond(
    problem: Problem,
    *,
    graph: Graph,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
    terms: int = 20,
    delay: float = 100.0,
) -> Algorithm:
    """DIAMOND: :func:`interact` with STORM and decaying step sizes.

    They decay as ``(1 + t / delay) ** (-1 / 3)``, and STORM's rate as its square.

    References:
        Our formulation, in the manner of Qiu et al. (2023), DIAMOND: Taming Sample and
        Communication Complexities in Decentralized Bilevel Optimization. Checked
        against no source.
    """
    _check.positive(delay, "delay")

    def decay(t: Any) -> jax.Array:
        return (1 + t / delay) ** (-1 / 3)

    x, y = _moves(gossip(graph, compressor, gamma), upper_step, lower_step, decay)
    neumann = oracles.neumann(problem, terms)
    oracle = oracles.scheduled(lambda t: oracles.storm(neumann, decay(t) ** 2))
    return compose(problem, oracle, Phase(x, y, strategies.fixed()))


@_printing.as_call
def duet(
    problem: Problem,
    *,
    graph: Graph,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
    ridge: float = 0.1,
    power: float = 0.5,
) -> Algorithm:
    """DUET: regularize a personal y, so that g need not be strongly convex.

    The regularization strength in step t is ``ridge / (t + 1) ** power``.

    References:
        Our formulation, in the manner of DUET: Decentralized Bilevel Optimization
        without Lower-Level Strong Convexity. Checked against its abstract only.
    """

    def oracle(t: jax.Array) -> Oracle:
        def lower(x: Tree, y: Tree, batch: Tree) -> jax.Array:
            added = ridge * (t + 1.0) ** -power * optax.tree.norm(y, squared=True) / 2
            return problem.lower(x, y, batch) + added

        return oracles.soba(problem._replace(lower=lower))

    x, y = _moves(gossip(graph, compressor, gamma), upper_step, lower_step)
    return compose(problem, oracles.scheduled(oracle), Phase(x, y, y))
