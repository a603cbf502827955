"""Scores of a large test set need the memory of one batch."""

import jax
import numpy as np
import pytest

import dbojax as dbo
from dbojax.tasks._batches import in_batches


@pytest.mark.parametrize("rows", [3, 4, 10, 12])
def test_batches_give_each_row_its_result(rows):
    def doubled(batch):
        assert len(batch) <= 4
        return 2 * batch

    inputs = np.arange(2.0 * rows).reshape(rows, 2)
    found = jax.jit(lambda inputs: in_batches(doubled, inputs, 4))(inputs)
    np.testing.assert_array_equal(found, 2 * inputs)


@pytest.mark.parametrize(
    "build", [dbo.tasks.hyper_representation, dbo.tasks.loss_tuning]
)
def test_the_memory_of_scores_hardly_grows_with_the_test_set(build):
    task = build(backbone=dbo.tasks.mlp([2000]))

    def reserved(rows):
        like = lambda a: jax.ShapeDtypeStruct((rows, *a.shape[1:]), a.dtype)  # noqa: E731
        arguments = task.x0, task.y0, task.batch, jax.tree.map(like, task.test)
        compiled = jax.jit(task.score).lower(*arguments).compile()
        return compiled.memory_analysis().temp_size_in_bytes

    assert reserved(20_000) < 1.5 * reserved(2000)


def test_each_batch_spans_a_sorted_set():
    rows = np.repeat([0.0, 1.0, 2.0], 4)
    means = jax.jit(lambda a: in_batches(lambda b: 0 * b + b.mean(), a, 3))(rows)
    np.testing.assert_allclose(means, 1)
