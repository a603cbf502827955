"""Bilevel methods for a server whose workers share one y.

All but MemFBO were published for one machine. Here a server averages each direction.
"""

from functools import partial, wraps

import jax

from dbojax import channels, federated, nodes, oracles, strategies
from dbojax._compose.settings import Step, StepSize
from dbojax._compose.step_sizes import as_optimizers
from dbojax._helpers import _check, _printing
from dbojax.algorithms import Phase, compose
from dbojax.base import Algorithm, Compressor, Oracle, Problem, State, Strategy, Tree
from dbojax.data import samplers


def _moves(
    compressor: Compressor | None, upper_step: Step, lower_step: Step, *rounds: int
) -> list[Strategy]:
    """Return the strategies of x, y and z, given any inner rounds of y and of z."""
    channel = channels.ef21(compressor) if compressor else channels.server()
    optimizers = as_optimizers(upper_step, lower_step, None, *rounds)
    return [strategies.allreduce(channel, optimizer) for optimizer in optimizers]


@_printing.as_call
def amigo(
    problem: Problem,
    *,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    inner_steps: int = 10,
) -> Algorithm:
    """AmIGO: take ``inner_steps`` of y and then of z, warm-started, before x moves.

    References:
        Arbel and Mairal (2022), Amortized Implicit Differentiation for Stochastic
        Bilevel Optimization. Checked against the solver in
        https://github.com/benchopt/benchmark_bilevel.
    """
    _check.count(inner_steps, "inner_steps", "steps")
    x, y, z = _moves(compressor, upper_step, lower_step, inner_steps, inner_steps)
    return compose(
        problem,
        oracles.soba(problem),
        Phase(y=y, times=inner_steps),
        Phase(z=z, times=inner_steps),
        Phase(x=x),
    )


@_printing.as_call
def stocbio(
    problem: Problem,
    *,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    inner_steps: int = 10,
    terms: int = 10,
) -> Algorithm:
    """stocBiO: :func:`amigo` with z restarted at zero, which sums a Neumann series.

    The bias falls geometrically with ``terms``.

    References:
        Ji, Yang and Liang (2021), Bilevel Optimization: Convergence Analysis and
        Enhanced Design. Checked against the solver in
        https://github.com/benchopt/benchmark_bilevel.
    """
    _check.count(inner_steps, "inner_steps", "steps")
    _check.count(terms, "terms", "terms")
    x, y, z = _moves(compressor, upper_step, lower_step, inner_steps, terms)
    method = compose(
        problem,
        oracles.soba(problem),
        Phase(y=y, times=inner_steps),
        Phase(z=z, times=terms),
        Phase(x=x),
    )

    @wraps(method.step)
    def step(key: jax.Array, state: State, batch: Tree, **mask: Tree) -> tuple:
        return method.step(key, state._replace(z=nodes.zeros(state.z)), batch, **mask)

    return method._replace(step=step)


@_printing.as_call
def f2sa(
    problem: Problem,
    *,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    penalty: float = 1.0,
    increase: float = 0.1,
    inner_steps: int = 10,
) -> Algorithm:
    """F²SA: use gradients only, with a ``penalty`` that grows by ``increase`` per step.

    y and z take ``inner_steps`` before x moves.

    References:
        Kwon, Kwon, Wright and Nowak (2023), A Fully First-Order Method for Stochastic
        Bilevel Optimization. Checked against the solver in
        https://github.com/benchopt/benchmark_bilevel, whose step sizes and
        ``increase`` decay. Here, only the step of y does, as 1 / penalty.
    """
    _check.count(inner_steps, "inner_steps", "steps")
    x, y, z = _moves(compressor, upper_step, lower_step, inner_steps, inner_steps)
    oracle = oracles.scheduled(
        lambda t: oracles.penalty(problem, penalty + increase * t)
    )
    return compose(problem, oracle, Phase(y=y, z=z, times=inner_steps), Phase(x=x))


@_printing.as_call
def srba(
    problem: Problem,
    *,
    upper_step: Step,
    lower_step: Step,
    compressor: Compressor | None = None,
    period: int = 10,
    rows: int = 16,
) -> Algorithm:
    """SRBA: use all data once per ``period``, and correct that estimate on minibatches.

    Pass full batches: the oracle draws its minibatches of ``rows`` examples itself.

    References:
        Dagréou, Moreau, Vaiter and Ablin (2023), arXiv:2302.08766. Checked against the
        solver in https://github.com/benchopt/benchmark_bilevel.
    """
    _check.count(period, "period", "steps")
    soba, draw = oracles.soba(problem), samplers.local(rows)

    def oracle(t: jax.Array) -> Oracle:
        def directions(
            key: jax.Array, x: Tree, y: Tree, z: Tree, memory: State, batch: Tree
        ) -> tuple:
            on = partial(soba.directions, key, x, y, z, memory)
            return jax.lax.cond(t % period, lambda b: on(draw(key, b)), on, batch)

        restarts = t % period == 0
        return oracles.storm(soba._replace(directions=directions), 1.0 * restarts)

    x, y, z = _moves(compressor, upper_step, lower_step)
    return compose(problem, oracles.scheduled(oracle), Phase(x, y, z))


@_printing.as_call
def memfbo(
    problem: Problem,
    *,
    nodes: int,
    upper_step: Step,
    lower_step: StepSize,
    penalty: float = 10.0,
    local_steps: int = 5,
) -> Algorithm:
    """MemFBO: take ``local_steps`` with gradients only, at each of ``nodes`` clients.

    The bias is about 1 / ``penalty``. On non-IID data, client drift adds to it.

    References:
        Our formulation, in the manner of Yang, Xiao, Ma and Ji (2025), First-Order
        Federated Bilevel Learning. Checked against its abstract only.
    """
    _check.count(nodes, "nodes")
    return federated.rafbo(
        problem,
        capacities=[1.0] * nodes,  # every client holds the whole model
        upper_step=upper_step,
        lower_step=lower_step,
        oracle=lambda problem: oracles.penalty(problem, penalty),
        local_steps=local_steps,
    )
