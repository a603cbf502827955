"""The reference for a task that tunes a regularization strength for each feature."""

from typing import Any

import jax.numpy as jnp

from dbojax._solver._minimize import minimize
from dbojax._tracing import cache
from dbojax.base import Problem
from dbojax.tasks import Task

_ROUNDS = 400
_BOUNDS = -20.0, 20.0  # of the logarithm; separable data would drive it down for ever


def single_strength(task: Task, score: str) -> tuple[float, bool]:
    """Tune one strength for all features on the validation data.

    Returns:
        The score of its model, and whether the search has ended within its budget.
    """

    def spread(x: Any) -> Any:
        return jnp.broadcast_to(x, task.x0.shape)

    upper, lower = task.problem
    problem = Problem(
        lambda x, y, batch: upper(spread(x), y, batch),
        lambda x, y, batch: lower(spread(x), y, batch),
    )
    options = {"bounds": _BOUNDS, "rtol": 0.2, "max_rounds": _ROUNDS, "check_rounds": 0}
    best = minimize(problem, 0.0, task.y0, task.batch, **options)
    scores: Any = task.score
    measure = cache.jit(lambda x, *others: scores(spread(x), *others)[score])
    value = measure(best.x, best.y, task.batch, task.test)
    return float(value), best.traffic.rounds < _ROUNDS
