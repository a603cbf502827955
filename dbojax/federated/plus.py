"""RAFBO+, our recommended form of RAFBO."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Unpack

import jax
import numpy as np

from dbojax.algorithms.settings import StepSize
from dbojax.base import Algorithm, Problem, Tree
from dbojax.federated import rules
from dbojax.federated.labels import parse
from dbojax.federated.rabo import rafbo
from dbojax.federated.settings import RafboPlus

__all__ = ["rafbo_plus"]

_LINEAR = 0.3  # step size of z, in units of that of y


def rafbo_plus(
    problem: Problem,
    *,
    capacities: Sequence[float] | np.ndarray,
    labels: tuple[Tree, Tree] | None = None,
    upper_step: StepSize,
    lower_step: StepSize,
    **settings: Unpack[RafboPlus],
) -> Algorithm:
    """RAFBO+."""
    if settings.get("linear_step") is None:
        settings["linear_step"] = _scaled(_LINEAR, lower_step)
    if settings.get("rule") is None and labels is not None:
        settings["rule"] = _static_outside(labels[0])
    return rafbo(
        problem,
        capacities=capacities,
        labels=labels,
        upper_step=upper_step,
        lower_step=lower_step,
        **settings,
    )


def _scaled(factor: float, size: StepSize) -> StepSize:
    return (lambda count: factor * size(count)) if callable(size) else factor * size


def _static_outside(labels: Tree) -> rules.Rule:
    """Return rolling windows for the groups in ``labels``, and static ones elsewhere."""
    rolling = {axis.group for axis in parse(" ".join(jax.tree.leaves(labels)))}

    def order(q, client, group, scores):
        rule = rules.staggered() if group.name in rolling else rules.static()
        return rule(q, client, group, scores)

    return order
