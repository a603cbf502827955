"""Methods that minimize the mean of g over y, and leave x as it is."""

from functools import partial

import jax
from optax.tree import add, add_scale, sub

from dbojax import channels, compressors, mixing, nodes, oracles, strategies
from dbojax._compose.settings import Step
from dbojax._compose.step_sizes import as_optimizer
from dbojax._helpers import _printing
from dbojax.algorithms import Phase, compose
from dbojax.base import Algorithm, Channel, Compressor, Problem, State, Strategy, Tree
from dbojax.recipes._gossip import Graph, gossip


def _minimizing(problem: Problem, y: Strategy) -> Algorithm:
    """Return the method of a strategy. SOBA's direction of y is the gradient of g."""
    phase = Phase(x=strategies.fixed(), y=y, z=strategies.fixed())
    return compose(problem, oracles.soba(problem), phase)


def _published(
    key: jax.Array, v: Tree, mix: mixing.Mix, compressor: Compressor
) -> tuple:
    """Send each node's compressed v to its neighbors; return it and its traffic."""
    message = nodes.vmap(compressor.compress)(nodes.keys(key, v), v)
    like = nodes.one(v)
    sent = mixing.publish(mix, message, lambda own: compressor.decompress(own, like))
    return sent, mix.traffic(message)


@_printing.as_call
def choco_sgd(
    problem: Problem,
    *,
    graph: Graph,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
) -> Algorithm:
    """CHOCO-SGD: minimize g by local steps and gossip of compressed copies.

    On non-IID data, the bias is proportional to the step size.

    References:
        Koloskova, Stich and Jaggi (2019), arXiv:1902.00340. Checked against the
        implementation in https://github.com/mlolab/MoTEF.
    """
    channel = gossip(graph, compressor, gamma)
    y = strategies.diffusion_atc(channel, as_optimizer(lower_step))
    return _minimizing(problem, y)


@_printing.as_call
def beer(
    problem: Problem,
    *,
    graph: Graph,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
) -> Algorithm:
    """BEER: minimize g by gradient tracking over compressed copies.

    References:
        Zhao et al. (2022), arXiv:2201.13320. Checked against the implementation in
        https://github.com/mlolab/MoTEF, whose copies start at zero.
    """
    channel = gossip(graph, compressor, gamma)
    y = strategies.gradient_tracking(channel, as_optimizer(lower_step))
    return _minimizing(problem, y)


@_printing.as_call
def motef(
    problem: Problem,
    *,
    graph: Graph,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
    average: float = 0.1,
) -> Algorithm:
    """MoTEF: :func:`beer` with momentum, which suits small batches.

    ``average`` is the weight of the newest gradient in the moving average.

    References:
        Near Optimal Decentralized Optimization with Compression and Momentum Tracking.
        Checked against the authors' code, https://github.com/mlolab/MoTEF, where the
        copies and the average start at zero.
    """
    channel = gossip(graph, compressor, gamma)
    y = strategies.gradient_tracking(channel, as_optimizer(lower_step))
    return _minimizing(problem, strategies.moving_average(y, average, from_first=True))


@_printing.as_call
def lead(
    problem: Problem,
    *,
    graph: Graph,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
    rate: float = 0.5,
) -> Algorithm:
    """LEAD: minimize g by NIDS, and send compressed differences to copies of y.

    The copies follow y at the given ``rate``. With 1, this is CHOCO gossip.

    References:
        Our formulation, in the manner of Liu, Li, Wang, Tang and Yan (2021),
        arXiv:2007.00232. Checked against no source.
    """
    mix, compressor = mixing.of_graph(graph), compressor or compressors.identity()

    def exchange(key: jax.Array, v: Tree, copies: State) -> tuple:
        sent, traffic = _published(key, sub(v, copies.own), mix, compressor)
        change = mixing.pull(mix, add(copies, sent), v, gamma)
        return change, add_scale(copies, rate, sent), traffic

    channel = Channel(partial(mixing.publish, mix), exchange, "compressed")
    y = strategies.nids(channel, as_optimizer(lower_step), dual_gain=0.5)
    return _minimizing(problem, y)


@_printing.as_call
def deepsqueeze(
    problem: Problem,
    *,
    graph: Graph,
    lower_step: Step,
    compressor: Compressor | None = None,
    gamma: float = 0.3,
) -> Algorithm:
    """DeepSqueeze: minimize g by gossip of compressed values with error feedback.

    The consensus error has a floor, also with a decaying step size.

    References:
        Tang et al. (2019), arXiv:1907.07346. Checked against the implementation in
        https://github.com/epfml/ChocoSGD.
    """
    mix, compressor = mixing.of_graph(graph), compressor or compressors.identity()

    def exchange(key: jax.Array, v: Tree, residual: State) -> tuple:
        wanted = add(v, residual)
        sent, traffic = _published(key, wanted, mix, compressor)
        return mixing.pull(mix, sent, v, gamma), sub(wanted, sent.own), traffic

    channel = Channel(nodes.zeros, exchange, "compressed")
    y = strategies.diffusion_atc(channel, as_optimizer(lower_step))
    return _minimizing(problem, y)


@_printing.as_call
def dasha(
    problem: Problem,
    *,
    lower_step: Step,
    compressor: Compressor | None = None,
    momentum: float = 0.1,
) -> Algorithm:
    """DASHA: minimize g with compressed differences of successive gradients.

    A worker sends C(h - h_old - a (m - h_old)), and adds it to the estimate m of its
    gradient h. The ``momentum`` a must be small for a compressor of large variance.

    References:
        Tyurin and Richtárik (2023), DASHA: Distributed Nonconvex Optimization with
        Communication Compression and Optimal Oracle Complexity. Checked against the
        authors' code, https://github.com/mysteryresearcher/dasha; h_old starts at zero.
    """
    compressor = compressor or compressors.identity()
    inner = channels.diana(compressor, rate=momentum, gain=None)

    def exchange(key: jax.Array, v: Tree, state: State) -> tuple:
        old, memory = state
        ahead = add_scale(old, 1 / momentum, sub(v, old))
        mean, memory, traffic = inner.exchange(key, ahead, memory)
        return mean, (v, memory), traffic

    channel = Channel(lambda v: (v, inner.init(v)), exchange, "server")
    return _minimizing(problem, strategies.allreduce(channel, as_optimizer(lower_step)))


@_printing.as_call
def econtrol(
    problem: Problem,
    *,
    lower_step: Step,
    compressor: Compressor | None = None,
    feedback: float = 0.1,
) -> Algorithm:
    """EControl: minimize g by EF21, and add ``feedback`` times its accumulated error.

    References:
        Gao, Islamov and Stich (2024), arXiv:2311.05645. Checked against the
        implementation in https://github.com/RadiumStar/EFFACE, with a compressed first
        message.
    """
    inner = channels.ef21(compressor or compressors.identity())

    def exchange(key: jax.Array, v: Tree, state: State) -> tuple:
        error, memory = state
        wanted = add_scale(v, feedback, error)
        mean, memory, traffic = inner.exchange(key, wanted, memory)
        return mean, (add(error, sub(v, memory.workers)), memory), traffic

    channel = Channel(lambda v: (nodes.zeros(v), inner.init(v)), exchange, "server")
    return _minimizing(problem, strategies.allreduce(channel, as_optimizer(lower_step)))


@_printing.as_call
def ef21_p(
    problem: Problem, *, lower_step: Step, compressor: Compressor | None = None
) -> Algorithm:
    """EF21-P: minimize g with a compressed downlink.

    y is the workers' shifted copy of the server's model. At a constant step size, that
    is error feedback at the server.

    References:
        Our formulation, in the manner of Gruntkowska, Tyurin and Richtárik (2023),
        arXiv:2209.15218. Checked against no source.
    """
    up = channels.Link(compressors.identity())
    down = channels.Link(compressor or compressors.identity(), residual=True)
    channel = channels.over_server(up, down)
    return _minimizing(problem, strategies.allreduce(channel, as_optimizer(lower_step)))
