"""Tasks with gradient noise of known size, to measure convergence rates."""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from dbojax.base import Batch, Problem, Tree, by_level
from dbojax.nodes import replicate
from dbojax.tasks import Task


class Noisy(NamedTuple):
    """Data of one level, and the coefficients of a linear term for each variable."""

    data: Tree
    x: Tree  # like x, or ()
    y: Tree  # like y


def with_gradient_noise(task: Task, sigma: float) -> Task:
    r"""Add independent Gaussian noise to every gradient of a task.

    .. math::
        F = f + \langle \xi_x, x \rangle + \langle \xi_y, y \rangle, \quad
        G = g + \langle \xi, y \rangle, \qquad \xi \sim N(0, \sigma^2 / b)

    so that each entry of the directions of x, y and z has noise of standard deviation
    :math:`\sigma / \sqrt b`, where b is the batch size.

    Returns:
        The task with ``batch`` without noise and ``sampler(b)`` with noise.
    """
    upper_data, lower_data = by_level(task.batch)
    zero_x, zero_y = jax.tree.map(jnp.zeros_like, replicate((task.x0, task.y0), task.n))

    def tilted(objective):
        def tilted_objective(x, y, batch):
            value = objective(x, y, batch.data) + _dot(batch.y, y)
            return value + _dot(batch.x, x) if jax.tree.leaves(batch.x) else value

        return tilted_objective

    def sampler(batch_size):
        def draw(key, step):
            keys = jax.random.split(jax.random.fold_in(key, step), 3)
            scale = sigma / batch_size**0.5
            x, upper_y, y = (
                _normal(k, like, scale)
                for k, like in zip(keys, (zero_x, zero_y, zero_y), strict=True)
            )
            return Batch(Noisy(upper_data, x, upper_y), Noisy(lower_data, (), y))

        return draw

    return task._replace(
        problem=Problem(tilted(task.problem.upper), tilted(task.problem.lower)),
        batch=Batch(Noisy(upper_data, zero_x, zero_y), Noisy(lower_data, (), zero_y)),
        sampler=sampler,
    )


def _dot(a, b):
    return sum(
        jnp.sum(u * v) for u, v in zip(*map(jax.tree.leaves, (a, b)), strict=True)
    )


def _normal(key, like, scale):
    leaves, structure = jax.tree.flatten(like)
    keys = jax.random.split(key, len(leaves))
    drawn = [
        jnp.asarray(scale, leaf.dtype) * jax.random.normal(k, leaf.shape, leaf.dtype)
        for k, leaf in zip(keys, leaves, strict=True)
    ]
    return jax.tree.unflatten(structure, drawn)
