"""The task of (FG)²U in the default benchmark is stable, on every seed."""

import dataclasses

import jax
import numpy as np
import pytest
from scipy.special import log_softmax, softmax

from dbojax import bench
from dbojax.bench.comparing import _plan
from dbojax.bench.registry.entries import entries_of
from dbojax.bench.registry.problems import Problems, recipe_of

pytestmark = pytest.mark.usefixtures("bench_on_one_device")
DEFAULT = bench.SYSTEMS[3]


def test_the_unrolled_solver_is_stable_at_every_scale_and_is_the_scored_one():
    task = Problems(DEFAULT).instance(0).task
    solver = task.inner(recipe_of(DEFAULT).family.solver_step, 10)

    @jax.jit
    def losses(x):
        y = solver(jax.random.key(0), x, task.y0, None)
        scores = task.score(x, task.y0, task.batch, task.test)
        assert scores.keys() > {"real_accuracy", "examples"}  # as in `distillation`
        return task.problem.upper(x, y, task.test), scores["test_loss"]

    for scale in 0.1, 1, 1000:
        x = scale * np.asarray(task.x0)
        rows, weights, velocity = np.c_[x, np.ones(10)], np.zeros((65, 10)), 0
        for rate in 3.16 * (1 + np.cos(np.pi * np.arange(10) / 10)) / 2:
            errors = softmax(rows @ weights, 1) - np.eye(10)
            gradient = rows.T @ errors / 10 + 2e-4 * weights
            velocity = 0.9 * velocity + gradient / np.sum(rows**2, 1).mean()
            weights -= rate * velocity
        assert -log_softmax(rows @ weights, 1).diagonal().mean() < 0.95 * np.log(10)
        logits = 10 * (np.asarray(task.test.inputs) @ weights[:-1] + weights[-1])
        wanted = -log_softmax(logits, 1)[np.arange(len(logits)), task.test.labels]
        np.testing.assert_allclose(losses(x), wanted.mean(), rtol=1e-6)


def test_methods_that_unroll_keep_the_scored_step_size_unless_asked():
    def plan(method, given=None, **options):
        experiment = dataclasses.replace(DEFAULT, methods=[method], **options)
        [entry] = entries_of(experiment)
        return _plan(entry, experiment, recipe_of(experiment).family, given)

    for method in DEFAULT.methods:
        assert plan(method) == ({"lower_step": 3.16}, {"upper_step": 0.1}, {})
    assert plan("unrolled", (0.1, 1.0)).fixed["lower_step"] == 1
    assert plan("unrolled", grid={"lower_step": [1, 2]}).grid
    assert "lower_step" in plan("unrolled", task="distillation").start
    for method in "c2dfb", "rabo":
        assert "lower_step" in plan(method).start


def test_programs_that_edit_the_default_get_their_released_experiment():
    released = bench.Experiment(
        title="(FG)²U",
        task="distillation",
        model="linear",
        methods=DEFAULT.methods,
        nodes=4,
        steps=100,
    )
    for change in {"model": "mlp:4"}, {"task": "condensation"}:
        edited = dataclasses.replace(DEFAULT, **change)
        assert edited == dataclasses.replace(released, **change)
        assert recipe_of(edited).takes_model
    with pytest.raises(ValueError, match="takes no `model`"):
        recipe_of(dataclasses.replace(DEFAULT, task="cleaning"))
