"""Random keys for the objectives of a task whose network has dropout."""

import dataclasses
from collections.abc import Callable

import jax

from dbojax.base import Problem, Tree
from dbojax.data.samplers import Sampler, with_keys
from dbojax.tasks.task import Task


@dataclasses.dataclass(frozen=True)
class Keyed:
    """A task's ``sampler`` whose batches are pairs ``(samples, key)``."""

    plain: Callable[[int], Sampler]

    def __call__(self, batch_size: int) -> Sampler:
        return with_keys(self.plain(batch_size))


def without_keys(task: Task) -> Callable[[int], Sampler]:
    """Return a task's ``sampler`` for the samples alone."""
    return task.sampler.plain if isinstance(task.sampler, Keyed) else task.sampler


def with_dropout(task: Task) -> Task:
    """Draw a key with each batch, and pass it as the objectives' fourth argument."""

    def unpacking(f: Callable[..., jax.Array]) -> Callable[..., jax.Array]:
        def objective(x: Tree, y: Tree, batch: Tree) -> jax.Array:
            return f(x, y, *batch) if type(batch) is tuple else f(x, y, batch)

        return objective

    problem = Problem(*map(unpacking, task.problem))
    return task._replace(problem=problem, sampler=Keyed(task.sampler))
