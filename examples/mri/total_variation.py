"""The simple rule: reconstruction with total variation as the regularizer."""

import jax
import jax.numpy as jnp
import numpy as np
from scanner import LINES, Scans, score

WEIGHTS = np.float32(0.0005 * 2 ** np.arange(7))
STEP = 4.0  # of the image; the dual step is 1 / (9 STEP), since ‖K‖² ≤ 9


def _operator(y: jax.Array) -> tuple[jax.Array, jax.Array]:
    """K: the scan of images, and their differences along both axes."""
    down = jnp.diff(y, axis=1, append=y[:, -1:])
    across = jnp.diff(y, axis=2, append=y[:, :, -1:])
    return y @ LINES, jnp.stack([down, across])


@jax.jit
def reconstruct(weight: float, measured: jax.Array, steps: int = 500) -> jax.Array:
    """Minimize misfit² / 2 + weight · TV over positive images, by Chambolle-Pock."""
    start, dual_step = measured @ LINES.T, 1 / (9 * STEP)
    adjoint = jax.linear_transpose(_operator, start)

    def step(_: int, state: tuple) -> tuple:
        y, (misfit, edges) = state
        new = jnp.maximum(y - STEP * adjoint((misfit, edges))[0], 0)
        scan, differences = _operator(2 * new - y)
        misfit = (misfit + dual_step * (scan - measured)) / (1 + dual_step)
        edges += dual_step * differences
        edges /= jnp.maximum(1, jnp.hypot(edges[:1], edges[1:]) / weight)
        return new, (misfit, edges)

    duals = jax.tree.map(jnp.zeros_like, _operator(start))
    return jax.lax.fori_loop(0, steps, step, (start, duals))[0]


def tuned(validation: Scans) -> float:
    """Return the weight with the best PSNR."""
    return max(WEIGHTS, key=lambda weight: score(reconstruct, weight, validation))
