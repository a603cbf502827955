"""The task of one seed, and a run on it."""

from collections.abc import Callable, Hashable, Mapping
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np

from dbojax.base import Problem, Tree
from dbojax.bench._method import STEPS
from dbojax.bench.engine import scoring
from dbojax.bench.engine.parcels import Shared
from dbojax.tasks import Task


class Objectives(Shared):
    """Objectives that seeds have in common, so that they share a method's trace."""

    def __init__(self, problem: Problem):
        super().__init__()
        self.problem = problem


class Instance(Shared):
    """The task of one seed, which all methods share.

    Args:
        seed: of the data's split, the initial parameters and the minibatches.
        task: has a ``score``.
        objectives: those of the task.
        labels: sub-model labels of x and y.
        tested: False for a seed of the tuning, whose test data are not scored.
        sampled: the validation examples of each node that are scored, if not all.
    """

    def __init__(
        self,
        seed: int,
        task: Task,
        objectives: Objectives,
        labels: tuple[Tree, Tree] | None,
        tested: bool,
        sampled: int | None,
    ):
        super().__init__()
        self.seed, self.task, self.objectives = seed, task, objectives
        self.labels, self.tested, self.sampled = labels, tested, sampled

    def derived[T](self, name: Hashable, make: Callable[[], T]) -> T:
        """Return ``make()``, which is kept as long as the task is."""
        if name not in self.cache:
            self.cache[name] = make()
        return self.cache[name]

    @property
    def scorer(self) -> scoring.Scorer:
        """The scores of the task."""
        arguments = self.task, self.tested, self.sampled
        return self.derived("scorer", lambda: scoring.Scorer(*arguments))


class Run(NamedTuple):
    """One run of a method."""

    instance: Instance
    values: Mapping[str, Any]  # step sizes and other keywords

    @property
    def sizes(self) -> np.ndarray:
        """The step sizes of x and y, and that of z if it has its own."""
        values = {"upper_step": 0, "lower_step": 0} | dict(self.values)
        return np.array(
            [values[n] for n in STEPS if n in values], jnp.result_type(float)
        )
