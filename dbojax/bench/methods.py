"""The methods of the package by name, each built from a `Setting`."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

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
from dbojax.base import Algorithm, Calls, Channel, Compressor, Problem, State, Tree
from dbojax.bench.components import contraction
from dbojax.data import samplers
from dbojax.mixing import Mix
from dbojax.tasks import Task

_LOCAL_STEPS = 5  # of federated methods
_UNROLLED_STEPS, _DIRECTIONS = 10, 16  # of (FG)²U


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
    schedule: str | None = None  # "cosine", or None for constant step sizes
    clip: float = math.inf  # largest norm of z, in federated methods

    @property
    def step_sizes(self) -> dict[str, Any]:
        """``upper_step`` and ``lower_step`` as keyword arguments, with the schedule."""
        sizes: dict[str, Any] = {
            "upper_step": self.upper_step,
            "lower_step": self.lower_step,
        }
        if self.schedule is None:
            return sizes
        return {k: optax.cosine_decay_schedule(v, self.steps) for k, v in sizes.items()}

    @property
    def channel(self) -> Channel:
        """Gossip over the graph: CHOCO with the compressor, or exact without one."""
        if self.compressor is None:
            return channels.exact(self.mix)
        return channels.choco(self.mix, contraction(self.compressor), self.gamma)


@dataclasses.dataclass(frozen=True)
class Method:
    """A method as an experiment runs it.

    Its state has ``x`` and ``y``, with one row per node or one row for all. Its metrics
    have ``traffic`` and ``calls``, as those of :func:`~dbojax.algorithms.compose` do.
    """

    label: str  # in tables and figures
    build: Callable[[Setting], Algorithm]
    network: Literal["graph", "server", "clients"] = "graph"
    # The compressor unless the experiment names one. None: the method is a baseline
    # without compression, which only `method+compressor` changes.
    compressor: str | None = "none"
    compresses: bool = True  # whether `build` uses `setting.compressor`
    bilevel: bool = True  # False: it minimizes the lower objective over y alone
    adam: bool = False  # whether its steps are normalized, so that tuning starts there
    indexed: bool = False  # whether it needs the positions of the samples
    relative: bool = False  # whether its lower step is in units of 1 / smoothness

    def batches(self, task: Task, batch_size: int | None) -> Tree | samplers.Sampler:
        """Return the ``batches`` of :func:`dbojax.run` for this method."""
        if batch_size is None:
            _check.that(not self.indexed, f"{self.label} needs a `batch_size`.")
            return task.batch
        if self.indexed:
            return samplers.indexed(task.batch, batch_size)
        return task.sampler(batch_size)


# Decentralized methods


def _c2dfb(s: Setting, **options: Any) -> Algorithm:
    if s.compressor is not None:
        options |= {"compressor": contraction(s.compressor), "gamma": s.gamma}
    return algorithms.c2dfb(s.problem, graph=s.mix, **s.step_sizes, **options)


def _gossip(label: str, factory: Callable[..., Algorithm]) -> Method:
    def build(s: Setting, **options: Any) -> Algorithm:
        return factory(s.problem, channel=s.channel, **s.step_sizes, **options)

    return Method(label, build, compressor=None)


def _with_rule(method: Method, compressor: str | None = None) -> Method:
    """Return a method with `AdaptiveSteps`; its `build` must take `step_rule`."""
    original: Callable[..., Algorithm] = method.build

    def build(s: Setting) -> Algorithm:
        return original(s, step_rule=algorithms.AdaptiveSteps(s.steps))

    label = f"{method.label}, adaptive steps"
    compressor = compressor or method.compressor
    return Method(label, build, compressor=compressor, adam=True, relative=True)


_C2DFB = Method("C²DFB", _c2dfb, compressor="top_k:0.2")
_MA_DSBO = _gossip("MA-DSBO", algorithms.ma_dsbo)
_MDBO = _gossip("MDBO", algorithms.mdbo)


def _adaptive(label: str, oracle: Callable) -> Method:
    def build(s: Setting) -> Algorithm:
        directions = oracle(s.problem)
        return algorithms.adaptive(
            s.problem,
            channel=s.channel,
            oracle=directions,
            steps=s.steps,
            **s.step_sizes,
        )

    return Method(label, build, compressor="ternary", adam=True, relative=True)


# Methods with a server


def _uploading(
    label: str, factory: Callable[..., Algorithm], rounds: int = 1
) -> Method:
    def build(s: Setting) -> Algorithm:
        return factory(
            s.problem, compressor=s.compressor, rounds=rounds, **s.step_sizes
        )

    return Method(label, build, "server", "random_k:0.1")


def _averaging(label: str, factory: Callable[..., Algorithm]) -> Method:
    def build(s: Setting) -> Algorithm:
        return factory(s.problem, channel=channels.server(s.compressor), **s.step_sizes)

    return Method(label, build, "server", None)


def _saba(s: Setting) -> Algorithm:
    upper, lower = (level.mask.shape[1] for level in s.shapes[2])
    channel = channels.server(s.compressor)
    return algorithms.saba(
        s.problem, num_upper=upper, num_lower=lower, channel=channel, **s.step_sizes
    )


def _fg2u(s: Setting) -> Algorithm:
    return algorithms.fg2u(
        s.problem,
        upper_step=optax.adam(s.upper_step),
        lower_step=s.lower_step,
        inner_steps=_UNROLLED_STEPS,
        directions=_DIRECTIONS,
    )


def _unrolled(s: Setting) -> Algorithm:
    """Build the baseline of (FG)²U: the exact gradient of the same inner steps."""
    inner = hypergradients.descent(s.problem, optax.sgd(s.lower_step), _UNROLLED_STEPS)
    return algorithms.personal(
        s.problem,
        channel=channels.server(s.compressor),
        upper_step=optax.adam(s.upper_step),
        hyper=hypergradients.reverse(s.problem, inner),
        upper_rule=strategies.allreduce,
    )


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

    def build(s: Setting) -> Algorithm:
        x, y = optax.tree.zeros_like(s.shapes[:2])
        labels = s.labels or (_rows_as_units("x", x), _rows_as_units("y", y))
        layout = federated.layout(x, y, labels)
        capacities = np.ones(s.nodes) if small == "full size" else s.capacities
        capable = {1.0: int(np.sum(capacities == 1))} if small == "left out" else None
        fleet = federated.fleet(layout, capacities, participants=capable)
        return factory(
            s.problem,
            channel=federated.channel(fleet),
            local_steps=_LOCAL_STEPS,
            clip=s.clip,
            extracted=s.labels is not None,  # otherwise masked, at full width
            **s.step_sizes,
        )

    return Method(label, build, "clients", None, compresses=False)


# Single-level methods


class _Minimizing(NamedTuple):
    x: Tree  # (1, ...), never changed
    y: Tree  # (1, ...), shared by the workers
    optimizer: State


def _single_level(
    label: str, transform: Callable[..., Any], compressor: str | None, adam: bool = True
) -> Method:
    """Train y by ``transform(learning_rate, compressor, **place)``."""

    def build(s: Setting) -> Algorithm:
        # The schedule of CD-Adam's authors; one-bit messages need a decaying rate.
        drops = {s.steps // 2: 0.1, 3 * s.steps // 4: 0.1}
        rate = optax.piecewise_constant_schedule(s.lower_step, drops)  # type: ignore
        axis = None if s.mesh is None else "nodes"
        tx = transform(rate, s.compressor, nodes=s.nodes, mesh=s.mesh, axis_name=axis)

        def init(x, y):
            x, y = jax.tree.map(lambda leaf: leaf[:1], (x, y))
            return _Minimizing(x, y, tx.init(jax.tree.map(lambda leaf: leaf[0], y)))

        def step(key, state, batch) -> Any:
            x, y = jax.tree.map(lambda leaf: leaf[0], (state.x, state.y))
            gradient = jax.vmap(jax.grad(s.problem.lower, 1), (None, None, 0))
            gradients = gradient(x, y, batch.lower)
            updates, memory = tx.update(gradients, state.optimizer, y, key=key)
            y = jax.tree.map(lambda leaf: leaf[None], optax.apply_updates(y, updates))
            traffic = optax.tree.get(memory, "traffic")
            metrics = {"traffic": traffic, "calls": Calls(gradients=1)}
            return _Minimizing(state.x, y, memory), metrics

        return Algorithm(init, step)

    return Method(label, build, "server", compressor, bilevel=False, adam=adam)


def _amsgrad(channel: Callable[..., Channel]) -> Callable[..., Any]:
    def transform(rate, compressor, **place):
        return optax.chain(
            optim.communicate(channel(compressor, compressor), **place),
            optim.scale_by_amsgrad(),
            optax.scale_by_learning_rate(rate),
        )

    return transform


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
    "saba": Method("SABA", _saba, "server", None, indexed=True),
    "fg2u": Method("(FG)²U", _fg2u, "server", None, compresses=False, adam=True),
    "unrolled": Method("exact unrolled gradient", _unrolled, "server", None, adam=True),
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
    "cd_adam": _single_level("CD-Adam", optim.cd_adam, "sign"),
    "amsgrad": _single_level("AMSGrad", _amsgrad(channels.server), None),
    "ef_amsgrad": _single_level("EF-AMSGrad", _amsgrad(channels.ef14), "sign"),
    "ef_sgd": _single_level("EF-SGD", optim.ef_sgd, "sign", adam=False),
    "ef21_sgdm": _single_level("EF21-SGDM", optim.ef21_sgdm, "top_k:0.1", adam=False),
}
