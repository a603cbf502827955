"""The rule without step sizes: probes of the Hessian, and Nesterov's method."""

import dataclasses
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined, oracles
from dbojax._helpers import _trees
from dbojax._joined import _vectors
from dbojax._rounds.steps import Signals
from dbojax._systems.step_sizes import measurements
from dbojax._systems.step_sizes.measurements import (
    Curvatures,
    Numbers,
    average,
    direction_of,
)
from dbojax._systems.step_sizes.rule import LONG, Measured, Rule, Site
from dbojax.base import Calls, Compressor, Oracle, Problem, State, Tree, Variables

TURNS = 4  # each step sends the probe's result for one in so many entries of y


class Constants(NamedTuple):
    """The constants of the rule. They may be traced, and none has a unit."""

    step: Any  # c_η, the step size of y and z in units of 1 / L
    momentum: Any  # c_m, the weight of a step in the velocity
    memory: Any  # t_h, the updates over which the directions' agreement is measured
    boost: Any  # c_b; the velocity gets full steps from an agreement of 1 / this
    trust: Any  # c_s, the same for the step; noise has an agreement of 1 / (2 memory)
    equilibration: Any  # c_e, the weight of a probe in ℓ after 100 steps
    friction: Any = 0.01  # the least one of the velocity
    lead: Any = 0.5  # share of the heading's change at which the agreement is measured


SERVER = Constants(
    step=0.7, momentum=1.0, memory=20, boost=25, trust=25, equilibration=0.3
)
# A step has ten updates of y and z, whose momentum must not amplify disagreement.
GRAPH = Constants(
    step=0.3, momentum=0.4, memory=130, boost=6, trust=80, equilibration=0.15
)


def differences(problem: Problem) -> Oracle:
    """Return the directions of C²DFB+: differences that shift y by a hundredth."""

    def at(radius: Any) -> Oracle:
        return oracles.finite_difference(problem, radius, reuse=True)

    def directions(key, x, y, z, memory, batch):
        radius = jnp.maximum(0.01 * _trees.norm(y), 1e-3)  # δ ‖z‖
        return at(radius).directions(key, x, y, z, memory, batch)

    return at(1.0)._replace(directions=_joined.marked(directions))


class Lower(NamedTuple):
    """State of :func:`nesterov`."""

    velocity: Tree  # u
    heading: Tree  # h, the moving average of the normalized directions
    age: jax.Array  # number of updates


def agreed(c: Constants, state: Lower, scaled: Tree) -> tuple[Tree, jax.Array]:
    """Return the next h, and the agreement a: 0 for noise, 1 if S d is steady."""
    heading = average(state.heading, direction_of(scaled), 1 / c.memory, state.age)
    # The heading follows the noise, so a step size from either end of its change would
    # bias y and z. At the midpoint, that cancels to first order, as in a Stratonovich
    # integral.
    return heading, _trees.norm(_trees.averaged(c.lead, state.heading, heading)) ** 2


def nesterov(c: Constants) -> optax.GradientTransformationExtraArgs:
    """Return Nesterov's method with a diagonal preconditioner, for y or z.

    The friction follows the square root of the curvature along the velocity. Steps
    shrink as far as successive directions disagree. The extra arguments are the
    preconditioner S, the step size η for S H S, and that curvature κ.
    """

    def init(params: Tree) -> Any:
        zeros = optax.tree.zeros_like(_trees.wide(params))
        return Lower(zeros, zeros, jnp.zeros((), jnp.int32))

    def update(updates, state, params=None, **extra) -> Any:
        del params
        scales, size, curvature = extra["scales"], extra["size"], extra["curvature"]
        scaled = optax.tree.mul(scales, updates)
        heading, agreement = agreed(c, state, scaled)
        root = jnp.sqrt(c.momentum * size * jnp.abs(curvature)) / 2  # σ, half critical
        keep = 1 - jnp.clip(2 * root / (1 + root), c.friction, 1)  # μ
        direction = optax.tree.mul(scales, scaled)

        def pushed(velocity: Tree, factor: jax.Array) -> Tree:
            push = _trees.scaled(size * factor, direction)
            return optax.tree.sub(_trees.scaled(keep, velocity), push)

        boost = c.momentum * jnp.minimum(1, c.boost * agreement)
        velocity = pushed(state.velocity, boost)
        move = pushed(velocity, jnp.minimum(1, c.trust * agreement))
        return move, Lower(velocity, heading, state.age + 1)

    return _joined.marked(optax.GradientTransformationExtraArgs(init, update))


def _turns(tree: Tree) -> jax.Array:
    """Return the entries of a tree as columns, one for each turn."""
    flat = _vectors.join(tree)
    return jnp.pad(flat, (0, -flat.size % TURNS)).reshape(-1, TURNS)


@dataclasses.dataclass(eq=False)
class Automatic(Rule):
    """z solves the linear system of an oracle, with the preconditioner of y."""

    problem: Problem
    oracle: Oracle
    constants: Constants

    signals = "x", "y", "z", "probe"
    accelerated = "y", "z"
    rotates = brakes = True
    tie = None

    def calls(self, beside_oracle: bool = True) -> Calls:
        return Calls(gradients=0 if beside_oracle else 1, products=3)

    def vectors(self, zeros: Tree) -> Tree:
        return zeros

    def calibrated(
        self,
        known: Curvatures,
        key: jax.Array,
        point: Variables,
        batch: Tree,
        is_due: Any,
    ) -> tuple[Curvatures, Tree]:
        return known, ()

    def memory(self, known: Curvatures, elapsed: jax.Array) -> State:
        return ()

    def weight(self, age: jax.Array) -> jax.Array:
        """Return w, the weight of a probe in the preconditioner."""
        return jnp.minimum(0.6, self.constants.equilibration * 10 / jnp.sqrt(age + 1))

    def measure(self, key: jax.Array, site: Site, batch: Tree) -> Measured:
        x, y, z = site.point
        velocities = [own.velocity for own in site.states]
        weight = self.weight(site.age)
        curvatures, probe, power = measurements.curvatures(
            self.problem,
            key,
            x,
            y,
            batch,
            site.log_norms,
            site.power,
            velocities,
            weight,
            site.step,
        )
        values = measurements.values(self.problem, x, y, z, site.directions, batch)
        return Measured(curvatures, values, probe, power)

    def received(self, numbers: Numbers, is_mean: bool) -> Numbers:
        return numbers

    def remembered(self, old: Curvatures, found: Curvatures) -> Curvatures:
        """Return L ← max(Λ, 0.9 L), and the latest nonzero k as κ."""
        latest = jax.tree.map(lambda a, b: jnp.where(a == 0, b, a), found, old)
        return latest._replace(largest=jnp.maximum(found.largest, 0.9 * old.largest))

    def unforced(self, states: Sequence[State], y: Tree, z: Tree) -> list[Tree]:
        return [None, None]

    def transform(self) -> Any:
        return nesterov(self.constants)

    def arguments(
        self, curvatures: Curvatures, log_norms: Tree, warm_up: Any, speed: Any
    ) -> list[dict[str, Tree]]:
        """Return S, η = c_η warm / L times the ``speed``, and κ, for y and for z."""
        largest, *along = curvatures
        size = self.constants.step * warm_up / jnp.where(largest == 0, 1, largest)
        both = {"scales": measurements.preconditioner(log_norms), "size": size * speed}
        return [both | {"curvature": own} for own in along]

    def thinned(self, signals: Signals, step: Any) -> Signals:
        return {**signals, "probe": _turns(signals["probe"])[:, step % TURNS]}

    def rescaled(self, log_norms: Tree, means: Signals, step: jax.Array) -> Tree:
        """Add Δℓ to the entries of ℓ whose index is t modulo 4, and normalize all."""
        turn = jnp.arange(TURNS)[None] == step % TURNS
        change = jnp.where(turn, means["probe"][:, None], 0).ravel()
        return measurements.equilibrated(log_norms, _vectors.split(change, log_norms))

    def for_gossip(self, compressor: Compressor) -> Compressor:
        return compressor  # the preconditioner gives the units

    def for_local_steps(self, count: int) -> Rule:
        c = self.constants
        constants = c._replace(
            step=c.step * min(1, LONG / count),
            friction=1.0,  # with momentum, a move would not stand for its directions
            equilibration=c.equilibration * count**0.5,  # ℓ moves once in K steps
        )
        return dataclasses.replace(self, constants=constants)

    def settling(self, exchanges: jax.Array) -> Any:
        return exchanges / 100
