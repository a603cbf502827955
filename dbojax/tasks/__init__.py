"""Bilevel problems with data: quadratics in closed form, and classification tasks."""

from typing import TYPE_CHECKING

from dbojax.tasks import classification, representation
from dbojax.tasks.adaptation import token_weights
from dbojax.tasks.classification import (
    coefficient_tuning,
    hyper_cleaning,
    hyper_representation,
    supervised,
)
from dbojax.tasks.distillation import condensation
from dbojax.tasks.long_tail import loss_tuning
from dbojax.tasks.meta_learning import few_shot
from dbojax.tasks.quadratic import quadratic, worker_quadratic
from dbojax.tasks.representation import mlp
from dbojax.tasks.task import ClosedForm, Task, at_mean, from_problem

if TYPE_CHECKING:  # `_legacy.paths` loads these on demand
    from dbojax._applications.sources.task import source_weights

__all__ = [
    "ClosedForm",
    "Task",
    "at_mean",
    "classification",
    "coefficient_tuning",
    "condensation",
    "few_shot",
    "from_problem",
    "hyper_cleaning",
    "hyper_representation",
    "loss_tuning",
    "mlp",
    "quadratic",
    "representation",
    "source_weights",
    "supervised",
    "token_weights",
    "worker_quadratic",
]
# Old paths of modules, which `_legacy` enters here. They have no pages.
__all__ += ["data", "samplers"]  # pyright: ignore[reportUnsupportedDunderAll]
