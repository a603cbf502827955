"""The methods of the package by name, each built from a `Setting`."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Any, Literal

import jax
import numpy as np
import optax

from dbojax import (
    _check,
    algorithms,
    channels,
    federated,
    hypergradients,
    optim,
    oracles,
    strategies,
)
from dbojax.base import (
    Algorithm,
    Channel,
    Compressor,
    Hypergradient,
    Problem,
    Tree,
    by_level,
)
from dbojax.bench.components import contraction
from dbojax.data import samplers
from dbojax.hypergradients.inner import Inner
from dbojax.mixing import Mix
from dbojax.tasks import Task

# (initial value, steps) -> a schedule that ends at zero
SCHEDULES: dict[str, Callable[[Any, int], optax.Schedule]] = {
    "cosine": optax.cosine_decay_schedule,
    "linear": lambda size, steps: optax.linear_schedule(size, 0.0, steps),
}
_LOCAL_STEPS = 5  # of federated methods


@dataclasses.dataclass(frozen=True)
class Setting:
    """The inputs of a method's builder. The step sizes are traced scalars."""

    problem: Problem  # the objectives of one node
    nodes: int
    upper_step: jax.Array
    lower_step: jax.Array
    steps: int  # of the run, for schedules
    mix: Mix  # Metropolis weights of the graph
    compressor: Compressor | None
    gamma: float  # consensus step of compressed gossip
    shapes: tuple[Tree, Tree, Tree]  # of one node's x and y, and of all nodes' data
    capacities: np.ndarray  # (n,), widths of the clients' sub-models
    labels: tuple[Tree, Tree] | None  # sub-model labels of x and y
    mesh: jax.sharding.Mesh | None  # None on one device
    schedule: str | None = None  # "cosine", "linear", or None for constant step sizes
    clip: float = math.inf  # largest norm of z, in federated methods
    inner: Callable[[Any, int], Inner] | None = None  # as the task has it

    @property
    def step_sizes(self) -> dict[str, Any]:
        """``upper_step`` and ``lower_step`` as keyword arguments, with the schedule."""
        sizes = {"upper_step": self.upper_step, "lower_step": self.lower_step}
        return {name: self.scheduled(size) for name, size in sizes.items()}

    def scheduled(self, size: jax.Array) -> Any:
        """Return a step size with the experiment's schedule, if it has one."""
        return SCHEDULES[self.schedule](size, self.steps) if self.schedule else size

    def solver(self, steps: int) -> Inner:
        """Return so many steps of the task's inner solver, or of gradient descent."""
        if self.inner is not None:
            return self.inner(self.lower_step, steps)
        return hypergradients.descent(self.problem, optax.sgd(self.lower_step), steps)

    @property
    def channel(self) -> Channel:
        """Gossip over the graph: CHOCO with the compressor, or exact without one."""
        if self.compressor is None:
            return channels.exact(self.mix)
        return channels.choco(self.mix, contraction(self.compressor), self.gamma)


@dataclasses.dataclass(frozen=True)
class Method:
    """A method as an experiment runs it.

    The ``solution`` of its algorithm has one row per node, or one row for all. Its
    metrics have ``traffic`` and ``calls``, as those of
    :func:`~dbojax.algorithms.compose` do. Further arguments of ``build`` are its
    keywords.
    """

    label: str  # in tables and figures
    build: Callable[..., Algorithm]  # (setting, **keywords)
    network: Literal["graph", "server", "clients"] = "graph"
    # The compressor unless the experiment names one. None: the method is a baseline
    # without compression, which only `method+compressor` changes.
    compressor: str | None = "none"
    compresses: bool = True  # whether `build` uses `setting.compressor`
    bilevel: bool = True  # False: it minimizes the lower objective over y alone
    adam: bool = False  # whether its steps are normalized, so that tuning starts there
    indexed: bool = False  # whether it needs the positions of the samples
    relative: bool = False  # whether its lower step is in units of 1 / smoothness
    personal: bool = False  # whether each node has its own y*, another problem
    tuned: tuple[str, ...] = ("upper_step", "lower_step")  # the step sizes that it has
    factory: Callable[..., Any] | None = None  # gets the `**keywords` of `build`

    def batches(self, task: Task, batch_size: int | None) -> Tree | samplers.Sampler:
        """Return the ``batches`` of :func:`dbojax.run` for this method."""
        if batch_size is None:
            _check.that(not self.indexed, f"{self.label} needs a `batch_size`.")
            return task.batch
        if self.indexed:
            return samplers.indexed(task.batch, batch_size)
        return task.sampler(batch_size)


# Decentralized methods


def _c2dfb(s: Setting, **keywords: Any) -> Algorithm:
    if s.compressor is not None:
        keywords = {
            "compressor": contraction(s.compressor),
            "gamma": s.gamma,
        } | keywords
    return algorithms.c2dfb(s.problem, graph=s.mix, **s.step_sizes, **keywords)


def _gossip(label: str, factory: Callable[..., Algorithm]) -> Method:
    def build(s: Setting, **keywords: Any) -> Algorithm:
        return factory(s.problem, channel=s.channel, **s.step_sizes, **keywords)

    return Method(label, build, compressor=None, factory=factory)


def _with_rule(method: Method, compressor: str | None = None) -> Method:
    """Return a method with `AdaptiveSteps`; its factory must take `step_rule`."""

    def build(s: Setting, **keywords: Any) -> Algorithm:
        return method.build(s, step_rule=algorithms.AdaptiveSteps(s.steps), **keywords)

    return dataclasses.replace(
        method,
        label=f"{method.label}, adaptive steps",
        build=build,
        compressor=compressor or method.compressor,
        adam=True,
        relative=True,
    )


_C2DFB = Method("C²DFB", _c2dfb, compressor="top_k:0.2", factory=algorithms.c2dfb)
_MA_DSBO = _gossip("MA-DSBO", algorithms.ma_dsbo)
_MDBO = _gossip("MDBO", algorithms.mdbo)


def _adaptive(label: str, oracle: Callable) -> Method:
    factory = algorithms.adaptive

    def build(s: Setting, **keywords: Any) -> Algorithm:
        keywords = {"oracle": oracle(s.problem), "steps": s.steps} | keywords
        return factory(s.problem, channel=s.channel, **s.step_sizes, **keywords)

    return Method(
        label, build, compressor="ternary", adam=True, relative=True, factory=factory
    )


# Methods with a server


def _uploading(
    label: str, factory: Callable[..., Algorithm], rounds: int = 1
) -> Method:
    def build(s: Setting, rounds: int = rounds, **keywords: Any) -> Algorithm:
        keywords |= {"compressor": s.compressor, "rounds": rounds}
        return factory(s.problem, **s.step_sizes, **keywords)

    return Method(label, build, "server", "random_k:0.1", factory=factory)


def _averaging(label: str, factory: Callable[..., Algorithm]) -> Method:
    def build(s: Setting, **keywords: Any) -> Algorithm:
        channel = channels.server(s.compressor)
        return factory(s.problem, channel=channel, **s.step_sizes, **keywords)

    return Method(label, build, "server", None, factory=factory)


def _saba(s: Setting, **keywords: Any) -> Algorithm:
    sizes = (
        jax.tree.leaves(getattr(level, "mask", level))[0].shape[1]
        for level in by_level(s.shapes[2])
    )
    keywords = dict(zip(("num_upper", "num_lower"), sizes, strict=True)) | keywords
    channel = channels.server(s.compressor)
    return algorithms.saba(s.problem, channel=channel, **s.step_sizes, **keywords)


# Methods that unroll each node's own lower level


def _adam(s: Setting, lowest: float, highest: float) -> optax.GradientTransformation:
    """Return Adam for x, which keeps each entry within the bounds."""
    adam = optax.adam(s.step_sizes["upper_step"])
    if (lowest, highest) == (-math.inf, math.inf):
        return adam

    def bounded(update: Any, x: Any) -> jax.Array:
        return (x + update).clip(lowest, highest) - x

    return optax.chain(adam, optax.stateless_with_tree_map(bounded))


def _fg2u(
    s: Setting,
    inner_steps: int = 10,
    directions: int = 16,
    chunk: int = 8,
    lowest: float = -math.inf,
    highest: float = math.inf,
) -> Algorithm:
    inner = s.solver(inner_steps)
    hyper = hypergradients.forward_scalars(s.problem, inner, directions, chunk)
    return algorithms.fg2u(s.problem, upper_step=_adam(s, lowest, highest), hyper=hyper)


def _personal(label: str, estimator: Callable[..., Hypergradient]) -> Method:
    """Return Adam on the mean of the nodes' estimates, the baselines of (FG)²U."""

    def build(
        s: Setting,
        inner_steps: int = 10,
        lowest: float = -math.inf,
        highest: float = math.inf,
        **keywords: Any,
    ) -> Algorithm:
        return algorithms.personal(
            s.problem,
            channel=channels.server(s.compressor),
            upper_step=_adam(s, lowest, highest),
            hyper=estimator(s.problem, inner=s.solver(inner_steps), **keywords),
            upper_rule=strategies.allreduce,
        )

    return Method(
        label, build, "server", None, adam=True, personal=True, factory=estimator
    )


def _truncated(problem: Problem, inner: Inner, last: int = 6) -> Hypergradient:
    return hypergradients.truncated(problem, inner, last)


# Federated methods


def _rows_as_units(name: str, variable: Tree) -> Tree:
    """Label a variable that is no network: clients hold rows of each leaf."""
    leaves, structure = jax.tree.flatten(variable)
    axes = (
        [f"{name}{i}", *"_" * leaf.ndim][: leaf.ndim] for i, leaf in enumerate(leaves)
    )
    return structure.unflatten(map(" ".join, axes))


def _federated(
    label: str,
    factory: Callable[..., Algorithm],
    small: Literal["sub-models", "full size", "left out"] = "full size",
) -> Method:
    """Return a federated method; ``small`` is what clients of capacity below 1 do."""

    def build(s: Setting, **keywords: Any) -> Algorithm:
        x, y = optax.tree.zeros_like(s.shapes[:2])
        labels = s.labels or (_rows_as_units("x", x), _rows_as_units("y", y))
        layout = federated.layout(x, y, labels)
        capacities = np.ones(s.nodes) if small == "full size" else s.capacities
        capable = {1.0: int(np.sum(capacities == 1))} if small == "left out" else None
        fleet = federated.fleet(layout, capacities, participants=capable)
        defaults = {
            "local_steps": _LOCAL_STEPS,
            "clip": s.clip,
            "extracted": s.labels is not None,  # otherwise masked, at full width
        }
        channel = federated.channel(fleet)
        return factory(
            s.problem, channel=channel, **s.step_sizes, **defaults | keywords
        )

    return Method(
        label,
        build,
        "clients",
        None,
        compresses=False,
        personal=factory is federated.rabo,
        factory=factory,
    )


# Single-level methods


def minimizing(
    label: str, factory: Callable[..., Any], compressor: str | None, adam: bool = True
) -> Method:
    """Train y by the optimizer ``factory(learning_rate, compressor, **keywords)``."""

    def build(s: Setting, **keywords: Any) -> Algorithm:
        # The schedule of CD-Adam's authors; one-bit messages need a decaying rate.
        drops = {s.steps // 2: 0.1, 3 * s.steps // 4: 0.1}
        rate = optax.piecewise_constant_schedule(s.lower_step, drops)  # type: ignore
        rate = s.step_sizes["lower_step"] if s.schedule else rate
        axis = None if s.mesh is None else "nodes"
        place = {"nodes": s.nodes, "mesh": s.mesh, "axis_name": axis}
        optimizer = factory(rate, s.compressor, **place | keywords)
        return algorithms.single_level(s.problem, optimizer)

    return Method(
        label, build, "server", compressor, bilevel=False, adam=adam, factory=factory
    )


def amsgrad(channel: Callable[..., Channel]) -> Callable[..., Any]:
    """Return the factory of AMSGrad over ``channel(uplink, downlink)``."""

    def factory(
        learning_rate: optax.ScalarOrSchedule,
        compressor: Compressor | None,
        b1: float = 0.9,
        b2: float = 0.99,
        **place: Any,
    ) -> optax.GradientTransformation:
        return optax.chain(
            optim.communicate(channel(compressor, compressor), **place),
            optim.scale_by_amsgrad(b1, b2),
            optax.scale_by_learning_rate(learning_rate),
        )

    return factory


def _one_bit_adam(
    learning_rate: optax.ScalarOrSchedule,
    compressor: None,
    freeze: int = 100,
    b2: float = 0.99,
    **place: Any,
) -> optax.GradientTransformation:
    return optim.one_bit_adam(learning_rate, freeze, b2=b2, **place)


METHODS: dict[str, Method] = {
    "c2dfb": _C2DFB,
    "c2dfb_adaptive": _with_rule(_C2DFB),
    "c2dfb_adaptive_x": _with_rule(
        _gossip("C²DFB with compressed x", algorithms.c2dfb), "ternary"
    ),
    "ma_dsbo": _MA_DSBO,
    "ma_dsbo_adaptive": _with_rule(_MA_DSBO),
    "mdbo": _MDBO,
    "mdbo_adaptive": _with_rule(_MDBO),
    "dsbo": _gossip("DSBO", algorithms.dsbo),
    "gdsbo": _gossip("Gossip-DSBO", algorithms.gdsbo),
    "d_soba": _gossip("D-SOBA", algorithms.d_soba),
    "sparkle": _gossip("SPARKLE-ED", algorithms.sparkle),
    "adaptive": _adaptive("adaptive", oracles.soba),
    "adaptive_fd": _adaptive("adaptive, first-order", oracles.finite_difference),
    "c_soba": _uploading("C-SOBA", algorithms.c_soba),
    "cm_soba": _uploading("CM-SOBA", algorithms.cm_soba),
    "ef_soba": _uploading("EF-SOBA", algorithms.ef_soba),
    "c_soba_msc": _uploading("C-SOBA-MSC", algorithms.c_soba, rounds=2),
    "cm_soba_msc": _uploading("CM-SOBA-MSC", algorithms.cm_soba, rounds=2),
    "ef_soba_msc": _uploading("EF-SOBA-MSC", algorithms.ef_soba, rounds=2),
    "soba": _averaging("SOBA", algorithms.soba),
    "ma_soba": _averaging("MA-SOBA", algorithms.ma_soba),
    "saba": Method(
        "SABA", _saba, "server", None, indexed=True, factory=algorithms.saba
    ),
    "fg2u": Method(
        "(FG)²U", _fg2u, "server", None, compresses=False, adam=True, personal=True
    ),
    "fg2u_zo": _personal("(FG)²U-ZO", hypergradients.zeroth_order),
    "unrolled": _personal("exact unrolled gradient", hypergradients.reverse),
    "nested": _personal("exact, nested checkpoints", hypergradients.nested),
    "truncated": _personal("truncated", _truncated),
    "hessian_free": _personal("Hessian-free", hypergradients.hessian_free),
    "rabo": _federated("RABO", federated.rabo, "sub-models"),
    "rafbo": _federated("RAFBO", federated.rafbo, "sub-models"),
    "rabo_full": _federated("RABO, full size", federated.rabo),
    "rafbo_full": _federated("RAFBO, full size", federated.rafbo),
    "rabo_capable": _federated("RABO, no small clients", federated.rabo, "left out"),
    "rafbo_capable": _federated("RAFBO, no small clients", federated.rafbo, "left out"),
    "simfbo": _federated("SimFBO", federated.simfbo),
    "shrofbo": _federated("ShroFBO", federated.shrofbo),
    "fedbio": _federated("FedBiO", federated.fedbio),
    "fednest": _federated("FedNest", federated.fednest),
    "cd_adam": minimizing("CD-Adam", optim.cd_adam, "sign"),
    "amsgrad": minimizing("AMSGrad", amsgrad(channels.server), None),
    "ef_amsgrad": minimizing("EF-AMSGrad", amsgrad(channels.ef14), "sign"),
    "one_bit_adam": dataclasses.replace(
        minimizing("1-bit Adam", _one_bit_adam, None), compresses=False
    ),
    "ef_sgd": minimizing("EF-SGD", optim.ef_sgd, "sign", adam=False),
    "ef21_sgdm": minimizing("EF21-SGDM", optim.ef21_sgdm, "top_k:0.1", adam=False),
}
