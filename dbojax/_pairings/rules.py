"""Pairings of parts that miss the solution, each with its cause and its remedy.

A rule takes its parts, the shapes of one node's variable, and the number of nodes. It
returns the text of a `BiasWarning`, or nothing.
"""

from collections.abc import Callable
from typing import Any

import jax
import optax

from dbojax._helpers import _trees, _warnings
from dbojax._helpers._traits import declared
from dbojax._pairings import probes
from dbojax.base import BiasWarning, Channel, Compressor, Oracle, Tree

Rule = Callable[[Tree, int], str | None]

_TOLERANCE = probes.Errors(bias=5e-3, floor=5e-3, loss=5e-3)
_EXACT = probes.Errors(0.0, 0.0, 0.0)
_ALLREDUCE = (
    "With a server, use `dbo.strategies.allreduce`, e.g. over `dbo.channels.ef21`."
)
_TRACKING = "`dbo.communicate(dbo.strategies.gradient_tracking(channel, optimizer))`"
ROUNDED_SOLVER = (
    "The solver compresses values that depend on x. The derivative treats the rounded "
    "codes as constants, so it misses whatever x does by changing them. Pass it "
    "straight through, `v + jax.lax.stop_gradient(sent - v)`, or use "
    "`dbo.hypergradients.zeroth_order` with a long `step`."
)
FIXED_Z = (
    "z is fixed, but the oracle's hypergradient needs it, so x ignores how y depends "
    "on it. Give z a strategy like that of y. For a minimax problem, write an oracle "
    "of plain gradients, whose `calls` of z are `dbo.Calls()`."
)


class Descent(optax.GradientTransformationExtraArgs):
    """The transform of a step size or a schedule, which needs no probe."""


def warn(cause: str | None) -> None:
    """Warn of a cause, if there is one."""
    if cause:
        _warnings.warn(cause, BiasWarning)


def checker(*rules: Rule) -> Callable[[Tree, int, bool], None]:
    """Return a function for ``init`` that applies rules once for equal shapes.

    Steps trace ``init`` for the shapes of a state, and must not warn again.
    """
    causes: dict[tuple, list[str | None]] = {}

    def check(like: Tree, n: int, is_traced: bool) -> None:
        kind = n, *(leaf.shape for leaf in jax.tree.leaves(like))
        if is_traced and kind in causes:
            return
        found = causes.get(kind) or [rule(like, n) for rule in rules]
        for cause in found:
            warn(cause)
        causes[kind] = found

    return check


def of_optimizer(tx: optax.GradientTransformation, like: Tree, n: int) -> str | None:
    """Judge a transform whose updates are added to a variable."""
    if probes.reshapes(tx, like):
        return (
            "The optimizer returns updates of other shapes than its directions, so "
            "entries do not move along their own direction. It gets one direction, "
            "where e.g. `optax.contrib.dpsgd` needs a gradient for each example. Use a "
            "transform that keeps the shapes, and treat examples in an oracle."
        )
    return None


def of_local_step(
    name: str, channel: Channel, tx: optax.GradientTransformation, like: Tree, n: int
) -> str | None:
    """Judge a transform that gets each node's own direction."""
    is_alone = n == 1 or channel.kind == "local"
    if is_alone or isinstance(tx, Descent) or not probes.is_nonlinear(tx, like):
        return None
    return (
        f"`{name}` gives each node's own direction to an optimizer that is not linear, "
        "like Adam or active clipping. On non-IID data, the nodes then agree on a "
        "wrong point. Use `optax.sgd`, or keep the optimizer and use "
        "`dbo.strategies.gradient_tracking` on a graph, or `allreduce` with a server."
    )


def of_directions(name: str, channel: Channel, like: Tree, n: int) -> str | None:
    """Judge a server that averages directions, which cancel at the solution."""
    if n == 1 or not _has_error("bias", channel, like, n):
        return None
    return (
        f"`{name}` gets a biased mean from its channel, as from a biased compressor "
        "without full error feedback. On non-IID data, it converges to a wrong point. "
        "Use `dbo.channels.ef14(compressor)` as the channel, or `ef21(compressor)` for "
        "a contraction, or a compressor that declares `omega`, such as `int8()`."
    )


def of_moves(channel: Channel, like: Tree, n: int) -> str | None:
    """Judge the compressor of federated clients without error feedback."""
    return of_directions("federated", channel, like, n) and (
        "The clients' compressor is biased, so on non-IID data the method converges to "
        "a wrong point. Pass `error_feedback=True`, or a compressor that declares "
        "`omega`, such as `int8()`."
    )


def of_submodels(downlink: Compressor | None, like: Tree, n: int) -> str | None:
    """Judge the compressor of the sub-models that a server sends."""
    if downlink is None or downlink.omega or not (size := _trees.size(like)):
        return None
    if downlink.delta and downlink.delta(size) > 0.99:  # such as half precision
        return None
    # `blockwise(unbiased=True)` declares nothing, and is biased on short vectors.
    if not downlink.delta and (probes.distortion(downlink, like) or [0])[0] < 0.02:
        return None
    return (
        f"`downlink` is biased on {size} entries, and compresses the variables "
        "themselves. The clients then compute at other values than the server's, which "
        "converge to a wrong point. Use `per_leaf(int8())`."
    )


def of_clipped(downlink: Compressor | None, like: Tree, n: int) -> str | None:
    """Judge the compressor of an x that the clients clip to its bounds."""
    found = downlink and probes.distortion(downlink, like)
    if not found or found[1] < 0.05:
        return None
    return (
        f"`downlink` changes x by about {100 * found[1]:.0f} %, and the clients clip "
        "the result to `bounds`. That makes its noise one-sided, so entries near a "
        "bound converge to a wrong point. Use `per_leaf(int8())`."
    )


def of_updates(channel: Channel, like: Tree, n: int) -> str | None:
    """Judge the channel of `communicate`, which never exchanges the parameters."""
    if channel.kind in ("server", "local"):
        return of_directions("communicate", channel, like, n)
    if (probes.errors(channel, like, n) or _EXACT).bias <= _TOLERANCE.bias:
        return None
    return (
        "`communicate` over gossip mixes the updates, but not the parameters. On "
        "non-IID data, the nodes never agree on the solution. Use "
        f"{_TRACKING} as the whole transform, or `dbo.channels.relay(graph)`."
    )


def of_local_updates(
    channel: Channel, tx: optax.GradientTransformation, like: Tree, n: int
) -> str | None:
    """Judge the inner optimizer of workers that gossip their parameters."""
    if channel.kind == "server" or not of_local_step("", channel, tx, like, n):
        return None
    return (
        "`local_updates` over gossip gives each node's own gradient to an optimizer "
        "that is not linear, like Adam or active clipping. On non-IID data, the nodes "
        f"then agree on a wrong point. Use {_TRACKING}."
    )


def of_values(name: str, channel: Channel, like: Tree, n: int) -> str | None:
    """Judge a server whose mean replaces the variable."""
    if not _has_error("floor", channel, like, n):
        return None
    return (
        f"`{name}` sends the variable itself to a server whose compression error does "
        f"not vanish, so it stays away from the solution. {_ALLREDUCE}"
    )


def of_tracking(
    name: str, channel: Channel, tracker_channel: Channel, like: Tree, n: int
) -> str | None:
    """Judge the channels of a variable and of its tracker, which never forgets."""
    if n > 1 and channel.kind == "local" != tracker_channel.kind:
        return (
            f"`{name}` sends the tracker but not the variable, so the nodes never "
            "agree. Send both over `tracker_channel`."
        )
    if not _has_error("loss", tracker_channel, like, n):
        return of_values(name, channel, like, n)
    return (
        f"`{name}` needs a channel that keeps the mean of its trackers, as gossip "
        "does. A server that compresses does not, so it converges to a wrong point. "
        f"{_ALLREDUCE}"
    )


def _has_error(error: str, channel: Channel, like: Tree, n: int) -> bool:
    """Return whether a server has one of the `Errors`; theory saves most probes."""
    if channel.kind != "server" or not (size := _trees.size(like)):
        return False
    links = declared(channel.exchange).codecs
    if links and all(_is_free_of(error, link, size) for link in links):
        return False
    found = probes.errors(channel, like, n)
    if links and size > probes.ENTRIES and max(found or _EXACT) < 1e-5:
        # E.g. `top_k(1000)`, which keeps all entries of the probe.
        return any(
            not _is_free_of(error, link, size) and _squared_error(link, size) > 0.1
            for link in (links[:1] if error == "bias" else links)
        )
    return getattr(found or _EXACT, error) > getattr(_TOLERANCE, error)


def _is_free_of(error: str, link: Any, size: int) -> bool:
    """Return whether the guarantee of a link rules out one of the `Errors`."""
    feeds_back = link.residual and link.decay == 1
    remedies = {
        "bias": link.rate or feeds_back or link.compressor.omega,
        "floor": link.rate,
        "loss": feeds_back,
    }
    return bool(remedies[error]) or _squared_error(link, size) == 0


def _squared_error(link: Any, size: int) -> float:
    """Return the declared bound on the relative squared error, or NaN."""
    delta, omega = link.compressor.delta, link.compressor.omega
    return 1 - delta(size) if delta else omega(size) if omega else float("nan")


def of_local_projection(name: str, project: Callable, like: Tree, n: int) -> str | None:
    """Judge the projection of a variable that takes local steps."""
    if n == 1 or not probes.couples(project, like):
        return None
    return (
        f"`local_steps` miss the optimum wherever the projection of {name} is active, "
        "because it couples entries, like that onto a ball or a simplex. Project onto "
        "a box, reparametrize the variable, or omit `local_steps`."
    )


def of_projected_y(oracle: Oracle, of_y: Any, of_z: Any) -> str | None:
    """Judge the projections of y and z, each of which may be None."""
    of_x, _, calls_of_z = oracle.calls
    is_minimax = not (any(calls_of_z) or of_x.products or of_x.solves)
    if not of_y or is_minimax or (oracle.solution == "z" and of_z):
        return None
    return (
        "y is projected, but z ignores that constraint, so the hypergradient is "
        "wrong wherever it is active. Take `dbo.oracles.penalty(problem, 100.0)` "
        "as the oracle, and give z the same projection as y."
    )


def of_sharing(oracle: Oracle, is_sent: Callable[[str], bool]) -> str | None:
    """Judge which of y and z the nodes share."""
    of_x, _, of_z = oracle.calls
    if not any(of_z):
        if not ((of_x.products or of_x.solves) and is_sent("y")):
            return None
        return (
            "y is shared, but the oracle differentiates each node's own lower level. "
            "On non-IID data, x converges to a wrong point. Use `dbo.oracles.soba` or "
            "`penalty` with a shared z, or give each node its own y."
        )
    if (shares_y := is_sent("y")) == is_sent("z"):
        return None
    shared, own = "yz" if shares_y else "zy"
    return (
        f"{shared} is shared, but the strategy of {own} sends nothing, so they belong "
        "to different lower levels. On non-IID data, x converges to a wrong point. "
        "Give z a channel like that of y."
    )
