"""EF-SOBA+ with local steps: the two sides of an exchange with a server."""

from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax._helpers import _precision, _trees
from dbojax._rounds.steps import ServerStep, Signals
from dbojax._systems.soba import local, server
from dbojax._systems.soba.local import LocalSteps, Named, Report, packed, unpacked
from dbojax._systems.soba.update import Replica
from dbojax._systems.step_sizes import measurements, upper
from dbojax.base import Channel, Compressor, Metrics, Tree, Variables
from dbojax.channels import _drift
from dbojax.channels._codec import DENSE
from dbojax.compressors.direct import in_units


class _Momentum(NamedTuple):
    velocity: Tree
    age: jax.Array  # grows while the moves follow the velocity


def _accelerated(move: Tree, old: _Momentum, scales: Tree) -> tuple[Tree, _Momentum]:
    """Apply Nesterov's method to the common move of y or z.

    A move against the velocity halves the age. This is a softer form of the adaptive
    restart of O'Donoghue and Candès (arXiv:1204.3982), and needs no curvature.
    """
    both = (optax.tree.div(a, scales) for a in (move, old.velocity))
    turned = measurements.inner(*map(measurements.direction_of, both)) < 0
    age = jnp.where(turned, old.age / 2, old.age + 1)
    keep = age / (age + 3)
    velocity = optax.tree.add(move, _trees.scaled(keep, old.velocity))
    return optax.tree.add(move, _trees.scaled(keep, velocity)), _Momentum(velocity, age)


class _Common(NamedTuple):
    """What all workers know, beyond x, y and z."""

    monitor: upper.MonitorState
    log_norms: Tree  # ℓ; () with the penalty
    control: Named  # the moving average of the mean directions
    slopes: Named  # of the last exchange, for the units of the messages
    origin: Tree  # of x
    speed: jax.Array  # factor of the gain for messages that deliver little
    momenta: Mapping[str, _Momentum]  # of y and z; none with the penalty


class _Own(NamedTuple):
    node: local.Node
    control: Named  # an estimate of the worker's own directions


def _anchor(replica: Replica) -> dict[str, Tree]:
    log_norms = replica.rule.log_norms
    probe = {"probe": log_norms} if "probe" in replica.rule.control else {}
    return replica.variables._asdict() | probe


def _reset(replica: Replica) -> Replica:
    zeros = optax.tree.zeros_like(replica.rule.control)
    return replica._replace(rule=replica.rule._replace(control=zeros))


def _numbers(sizes: Mapping[str, _drift.Sizes], report: Report) -> dict[str, Tree]:
    return {"curvatures": _drift.with_count(packed(sizes)), "values": packed(report)}


def _report(means: Signals) -> Report:
    return unpacked(means["values"], local.zero_report())


def server_step(
    walker: LocalSteps,
    of_x: Compressor | None,
    of_y: Compressor | None,
    participants: int | None,
    chunks: bool = False,
) -> ServerStep:
    """Return the two sides, given the compressors of x, and of y and z."""
    compressors = walker.update.named((of_x, of_y, of_y), of_x)
    rows, rides = chunks or "between processes", of_x is not None

    def channel(name: str, units: Tree) -> Channel:
        if (compressor := compressors[name]) is None:
            return _drift.channel()
        own = in_units(compressor, units)
        return _drift.channel(own, own, chunks=rows, backward=name == "z")

    def channels_at(replica: Replica | None) -> Mapping[str, Channel]:
        units = dict.fromkeys(compressors)
        if replica is not None:
            anchor = _anchor(replica)
            for name, scales in local.scales_of(anchor).items():
                slopes = replica.rule.slopes[name]
                units[name] = _drift.units(slopes, _trees.wide(anchor[name]), scales)
        return {name: channel(name, own) for name, own in units.items()} | {
            "curvatures": _drift.channel(rides=rides),
            "values": server.plain(DENSE, bool(participants), rides=rides),
        }

    def init(x: Tree, y: Tree) -> tuple[Replica, _Own]:
        start, node = walker.init(x, y)
        zeros = optax.tree.zeros_like(_trees.wide(start))
        ours = walker.rule.accelerated
        common = _Common(
            upper.MonitorState.first(),
            start.get("probe", ()),
            zeros,
            {n: own.slope for n, own in local.zero_sizes(start).items()},
            _trees.wide(start["x"]),
            server.speed_of(of_y, y),
            {name: _Momentum(zeros[name], jnp.zeros(())) for name in ours},
        )
        variables = Variables(*(start[name] for name in "xyz"))
        return Replica(variables, jnp.zeros((), jnp.int32), common), _Own(node, zeros)

    def like(replica: Replica) -> Signals:
        sizes = local.zero_sizes(_anchor(replica))
        numbers = _numbers(sizes, local.zero_report())
        return optax.tree.zeros_like(replica.rule.control | numbers)

    @_precision.highest_unless_set
    def work(key, worker, replica: Replica, own: _Own, batch: Tree) -> tuple[Any, _Own]:
        common, key = replica.rule, server.key_of(key, worker)
        corrections = optax.tree.sub(own.control, common.control)
        walk, node = walker.walk(
            key,
            _anchor(replica),
            own.node,
            corrections,
            common.monitor,
            replica.step,
            batch,
        )
        signals = dict(walk.directions)
        control = _drift.tracked(own.control, signals, common.control, common.speed)
        return signals | _numbers(walk.sizes, walk.report), _Own(node, control)

    @_precision.highest_unless_set
    def move(replica: Replica, received: Signals, _: int) -> Replica:
        common, anchor = replica.rule, _anchor(replica)
        sums = {name: received[name] for name in anchor}
        means, sizes, share = _drift.of_present(sums, received["curvatures"])
        sizes = unpacked(sizes, local.zero_sizes(anchor))
        scales, momenta = local.scales_of(anchor), {}
        moves = {n: _drift.common_move(means[n], sizes[n], scales[n]) for n in anchor}
        for n, old in common.momenta.items():
            moves[n], momenta[n] = _accelerated(moves[n], old, scales[n])
        new: Any = optax.apply_updates(anchor, moves)
        weight = share * common.speed
        common = common._replace(
            monitor=walker.observe(common.monitor, _report(received)),
            control=_drift.tracked(common.control, means, common.control, weight),
            slopes={name: own.slope for name, own in sizes.items()},
            momenta=momenta,
        )
        if "probe" in new:
            common = common._replace(log_norms=measurements.normalized(new["probe"]))
        variables = Variables(walker.plan.projected(new["x"]), new["y"], new["z"])
        return Replica(variables, replica.step + 1, common)

    return ServerStep(
        channels=channels_at(None),
        participants=participants,
        init=init,
        keys=server.keys_of,
        work=work,
        move=move,
        variables=lambda replica: replica.variables,
        channels_at=channels_at,
        like=like,
        reset=_reset,
        control=lambda replica: replica.rule.control,
    )


def metrics(walker: LocalSteps, ended: server.Ended) -> Metrics:
    """Return the metrics of a step from its messages, without another exchange."""
    (variables, done, common), mean = ended.replica, _report(ended.means)
    direction, *_ = _drift.of_present(ended.means["x"], ended.means["curvatures"])
    return walker.metrics(
        common.monitor,
        mean,
        direction,
        consensus=Variables(*[jnp.zeros(())] * 3),
        traffic=ended.traffic,
        origin=common.origin,
        x=variables.x,
        spread=0.0,
        done=done,
    )
