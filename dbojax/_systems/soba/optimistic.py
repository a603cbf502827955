"""The rule of EF-SOBA+ for an equilibrium: sketches of J, and optimistic steps.

J is the Jacobian of the nodes' mean field, and M = S J S. A node's own Jacobian says
little about it. A player holds only its own row, whose eigenvalue ignores the coupling,
and whose norm grows with the number of players. So the nodes send only what is linear
in their Jacobians, and all norms are taken of the means.
"""

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp
import optax

from dbojax import _joined
from dbojax._helpers import _trees
from dbojax._rounds.steps import Signals
from dbojax._systems.step_sizes import automatic, measurements
from dbojax._systems.step_sizes.automatic import Constants, Lower
from dbojax._systems.step_sizes.measurements import Curvatures, direction_of, inner
from dbojax._systems.step_sizes.rule import Measured, Site
from dbojax.base import Calls, Tree

# Optimistic steps are stable up to 0.58 / |M|. Without momentum, they cannot afford to
# shrink for noise; they do where the directions flip, which has far less agreement.
SERVER = automatic.SERVER._replace(step=0.5, trust=200)
_MEMORY = 0.95  # of the norms, each of which rests on a single random number


def optimistic(c: Constants) -> optax.GradientTransformationExtraArgs:
    """Return Popov's optimistic method: move by twice this step, less the last one.

    Unlike momentum, it converges for every strongly monotone field. Its state and its
    extra arguments are those of `automatic.nesterov`; the velocity is the last step.
    """

    def update(updates, state, params=None, **extra) -> Any:
        del params
        scaled = optax.tree.mul(extra["scales"], updates)
        heading, agreement = automatic.agreed(c, state, scaled)
        size = extra["size"] * jnp.minimum(1, c.trust * agreement)
        push = _trees.scaled(-size, optax.tree.mul(extra["scales"], scaled))
        move = optax.tree.sub(_trees.scaled(2.0, push), state.velocity)
        return move, Lower(push, heading, state.age + 1)

    init = automatic.nesterov(c).init
    return _joined.marked(optax.GradientTransformationExtraArgs(init, update))


@dataclasses.dataclass(eq=False)
class Optimistic(automatic.Automatic):
    """The step size follows the norm of M along the last steps of y and z.

    A mode for which it is too large soon dominates these steps, and so lowers it. In
    the monitor's curvatures, ``y`` is the root mean square of M's row norms.
    """

    def calls(self, beside_oracle: bool = True) -> Calls:
        return Calls(gradients=0 if beside_oracle else 1, products=2)

    def measure(self, key: jax.Array, site: Site, batch: Tree) -> Measured:
        (x, y, z), scales = site.point, measurements.preconditioner(site.log_norms)
        rows, columns, other = measurements.sketch(
            self.problem, x, y, batch, scales, site.step
        )
        of_y, of_z = (
            direction_of(optax.tree.div(own.velocity, scales)) for own in site.states
        )
        # For random signs w, the mean square of w'M v is |M v|². z moves by M'.
        typical = inner(columns, other)
        largest = typical + inner(columns, of_y) + inner(rows, of_z)
        # A single sketch may be near 0, so the first step takes the nodes' own norms.
        own = jnp.asarray(_trees.norm(rows) / math.sqrt(_trees.size(y)), float)
        is_known = site.known.y > 0
        typical = jnp.where(is_known, typical, own)
        found = Curvatures(jnp.where(is_known, largest, 3 * own), typical, typical)
        unit = jnp.where(is_known, site.known.y, jnp.maximum(own, 1e-30))
        # Each entry gets its turn with a row and with a column.
        probe = optax.tree.where(site.step // automatic.TURNS % 2 == 0, rows, columns)
        values = measurements.values(self.problem, x, y, z, site.directions, batch)
        return Measured(found, values, _trees.scaled(1 / unit, probe), site.power)

    def remembered(self, old: Curvatures, found: Curvatures) -> Curvatures:
        latest = abs(found.y + found.z)  # one of them is 0
        typical = jnp.hypot(_MEMORY**0.5 * old.y, (1 - _MEMORY) ** 0.5 * latest)
        return old._replace(
            largest=jnp.maximum(abs(found.largest), _MEMORY * old.largest),
            y=jnp.where(old.y > 0, typical, latest),
        )

    def transform(self) -> Any:
        return optimistic(self.constants)

    def arguments(
        self, curvatures: Curvatures, log_norms: Tree, warm_up: Any, speed: Any
    ) -> list[dict[str, Tree]]:
        # A delay amplifies a rotation, so the steps shrink in proportion to it.
        return super().arguments(curvatures, log_norms, warm_up, speed**2)

    def rescaled(self, log_norms: Tree, means: Signals, step: jax.Array) -> Tree:
        squares = jnp.minimum(means["probe"] ** 2, float(_trees.size(log_norms)))
        change = jnp.log1p(_trees.times(self.weight(step), squares - 1))
        return super().rescaled(log_norms, {"probe": change}, step)
