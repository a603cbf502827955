"""Bilevel problems with data: quadratics in closed form, and classification tasks."""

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
from dbojax.tasks.sources import source_weights
from dbojax.tasks.task import ClosedForm, Task, at_mean, from_problem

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
