"""Tasks and models by name."""

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from dbojax import models, tasks
from dbojax._helpers import _check
from dbojax.base import Tree
from dbojax.bench.registry import baselines
from dbojax.tasks import Task, logistic, unrolled


class Family(NamedTuple):
    """A kind of task, and the step sizes at which the tuning of all methods starts."""

    build: Callable[..., Task]  # see `problems.Recipe` for its arguments
    upper_step: float = 0.1
    lower_step: float = 0.3
    adam_step: float = 0.01  # for methods that normalize their steps
    model_in_y: bool = False  # otherwise x is the network, and y its head
    by_class: bool = False  # `build` takes `data.episodes.Classes` instead of shards
    clip: float = math.inf  # of z, which grows without bound if g is not convex
    bilevel: bool = True
    methods: tuple[str, ...] = ("c2dfb", "c2dfb+none", "ma_dsbo")  # by default
    scaled: bool = True  # whether each feature is scaled to [0, 1]
    # Of training, validation and test data, if the data set has no test part.
    fractions: tuple[float, float, float] = (0.4, 0.4, 0.2)
    shared: bool = True  # whether the objectives are the same for all seeds
    precision: str | None = None  # that it needs
    controls: str = "first"  # "none" if the score depends on x alone
    flags: Mapping[str, Any] = {}  # defaults of the command that differ for this task
    entries: str = ""  # what x holds: "strengths" of features, or "weights" of rows
    # (x, y) -> the parameters of the network and of its linear head, for predictions
    network: Callable[[Tree, Tree], tuple[Tree, Tree]] | None = None
    baseline: baselines.Baseline | None = None  # for the caption
    standardizes: bool = False  # a table, as the tasks with a `network` do
    # The step size of the scored solver; the methods that unroll it search no other.
    solver_step: float | None = None
    only_model: str | None = None  # which an experiment may name, if `build` takes none
    hold_out: float = 0  # by default; positive if x overfits the validation rows
    centers: bool = True  # dense images, by default; not if x holds images in [0, 1]


def _linear(x: Tree, y: Tree) -> tuple[Tree, Tree]:
    return (), y


TASKS = {
    "coefficients": Family(
        tasks.coefficient_tuning,
        10.0,
        adam_step=0.1,
        entries="strengths",
        network=_linear,
        hold_out=0.2,
    ),
    # Scaling each word by its largest value would undo the weights of tf-idf.
    "word_coefficients": Family(
        tasks.coefficient_tuning,
        1000.0,
        100.0,
        adam_step=0.3,
        scaled=False,
        entries="strengths",
        network=_linear,
        hold_out=0.2,
    ),
    "representation": Family(
        tasks.hyper_representation,
        0.1,
        0.1,
        network=lambda x, y: (x, y),
        baseline=baselines.ALL_ROWS,
    ),
    "cleaning": Family(
        tasks.hyper_cleaning,
        1000.0,
        adam_step=0.1,
        entries="weights",
        network=_linear,
        baseline=baselines.VALIDATION_ROWS,
        hold_out=0.2,
    ),
    "condensation": Family(
        tasks.condensation,
        1.0,
        0.1,
        model_in_y=True,
        methods=("fg2u", "unrolled"),
        centers=False,
    ),
    "few_shot": Family(
        tasks.few_shot, 0.3, by_class=True, fractions=(0.7, 0.1, 0.2), centers=False
    ),
    "loss_tuning": Family(tasks.loss_tuning, adam_step=0.1, model_in_y=True, clip=3.0),
    "classification": Family(
        tasks.supervised,
        model_in_y=True,
        bilevel=False,
        methods=("cd_adam", "amsgrad"),
        fractions=(0.7, 0.1, 0.2),  # validation data serve tuning alone
        network=lambda x, y: (y["backbone"], y["head"]),
        baseline=baselines.ALL_ROWS,
    ),
    "logistic": Family(
        logistic.nonconvex_logistic, bilevel=False, methods=("cd_adam", "amsgrad")
    ),
    "quadratic": Family(
        tasks.quadratic, 0.1, 0.1, 0.1, controls="none", flags={"steps": 2000}
    ),
    "worker_quadratic": Family(
        tasks.worker_quadratic,
        0.1,
        0.1,
        0.1,
        methods=("c_soba", "ef_soba", "soba"),
        controls="none",
        flags={"steps": 2000},
    ),
    "distillation": Family(
        unrolled.distillation,
        lower_step=0.2,
        adam_step=3.0,  # a linear model has a second, worse basin below a tenth of it
        model_in_y=True,
        methods=("fg2u", "unrolled"),
        fractions=(0.1, 0.7, 0.2),  # the lower level reads no real data
        controls="none",
        baseline=baselines.EXAMPLES,
        standardizes=True,
        centers=False,
    ),
    "linear_distillation": Family(
        unrolled._linear_distillation,
        adam_step=0.1,
        methods=("fg2u", "unrolled"),
        fractions=(0.1, 0.7, 0.2),
        controls="none",
        baseline=baselines.TRAINED_EXAMPLES,
        standardizes=True,
        solver_step=unrolled._STABLE_RATE,
        only_model="linear",
        centers=False,
    ),
    "token_weights": Family(
        unrolled.token_weights,
        lower_step=0.01,
        adam_step=0.03,
        methods=("fg2u:inner_steps=24", "nested:inner_steps=24"),
        controls="none",
        flags={"batch_size": 1},
    ),
    "pde": Family(
        unrolled.pde_coefficient,
        methods=("fg2u_zo:directions=1:lowest=0.0002",),
        precision="float64",  # the solver's coefficients cancel in float32
        controls="none",
    ),
}


def _image_shape(shape: tuple[int, ...]) -> tuple[int, ...]:
    message = f"This model needs images; an example has the shape {shape}. Use `mlp`."
    _check.that(len(shape) in (2, 3), message)
    return (*shape, 1)[:3]


# (shape of one example, *widths) -> a flax module from examples to features
MODELS: dict[str, Callable[..., Any]] = {
    "linear": lambda shape: None,
    "mlp": lambda shape, *width: models.MLP(width or (64, 32)),
    "cnn": lambda shape, *width: models.CNN(
        width or (16, 32), image_shape=_image_shape(shape)
    ),
    "resnet": lambda shape, *width, batch_norm=False: models.ResNet(
        width or (16, 32, 64), image_shape=_image_shape(shape), batch_norm=batch_norm
    ),
    "resnet18": lambda shape, *, batch_norm=False: models.ResNet(
        (64, 128, 256, 512), 2, image_shape=_image_shape(shape), batch_norm=batch_norm
    ),
}
