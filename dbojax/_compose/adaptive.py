"""The step of x and the ``compose`` of a method under `AdaptiveSteps`."""

from collections.abc import Callable
from typing import Any, cast

import optax

from dbojax._compose.compose import compose
from dbojax._compose.moves import floored_adam, warm_up
from dbojax._compose.settings import StepSize
from dbojax._compose.smoothness import normalized
from dbojax._compose.step_rule import AdaptiveSteps
from dbojax._helpers import _check
from dbojax._helpers._lower_level import lower_level, solving
from dbojax.base import (
    Algorithm,
    Channel,
)


def under_rule(
    rule: AdaptiveSteps | None, upper_step: Any, channel: Channel
) -> tuple[Any, Callable[..., Algorithm]]:
    """Return the step of x and the ``compose`` that a method uses under a step rule."""
    if rule is None:
        return upper_step, compose
    _check.kind(rule, AdaptiveSteps, "step_rule", "dbo.algorithms.AdaptiveSteps(400)")
    _check.that(
        not (callable(upper_step) or isinstance(upper_step, tuple)),
        "`upper_step` must be a number with `step_rule`, which has its own optimizer "
        "and schedule.",
    )
    _check.positive(upper_step, "upper_step")
    adam = floored_adam(cast(StepSize, upper_step), rule.steps, rule.decay)
    rising = optax.scale_by_schedule(lambda done: warm_up(done, rule.steps))
    server = channel.kind == "server"

    def composed(*args: Any, **options: Any) -> Algorithm:
        method = normalized(*args, server=server, **options)
        level = lower_level(method)
        return solving(method, level._replace(steps=rule.steps), level.problem)

    return optax.chain(adam, rising), composed
