"""`run` refuses an objective that counts the padding of `shards`, and no other."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

pytestmark = pytest.mark.usefixtures("float32")  # whose rounding must not accuse
ROWS = [np.full(size, 5, "float32") for size in (7, 4, 3)]
DATA = dbo.shards(ROWS, ROWS)


def counting(x, y, batch):
    return jnp.mean((y - batch.data) ** 2)


def masked(x, y, batch):
    return batch.mean((y - batch.data) ** 2)


def train(loss, batches, key):
    method = dbo.algorithms.single_level(dbo.Problem(loss, loss), optax.sgd(0.5))
    return dbo.run(method, key, method.init((), jnp.zeros(3)), batches, 1)[0].y[0]


@pytest.mark.parametrize("form", ["one batch", "sampler", "host"])
@pytest.mark.parametrize("level", ["upper", "lower"])
def test_a_mean_over_the_padding_is_refused(form, level, key):
    problem = dbo.Problem(masked, masked)._replace(**{level: counting})
    method = dbo.algorithms.fg2u(problem, upper_step=0.1, lower_step=0.1)
    batches = {
        "one batch": DATA,
        "sampler": dbo.data.samplers.minibatches(DATA, 4),
        "host": dbo.from_host(lambda step: DATA),
    }[form]
    with pytest.raises(ValueError, match=f"`problem.{level}` depends on padded"):
        dbo.run(method, key, method.init(*np.zeros((2, 3))), batches, 5)


def test_a_plain_mean_runs_on_nodes_of_one_size(key):
    data = dbo.shards(*[[ROWS[1]] * 3] * 2)
    assert train(counting, data, key) == 5
    assert train(counting, dbo.data.samplers.minibatches(data, 2), key) == 5


def test_a_loss_with_a_weight_for_each_row_runs(key):
    def weighted(x, y, batch):
        return batch.mean(jnp.ones(7) * (y - batch.data) ** 2)

    assert train(weighted, DATA, key) == pytest.approx(5)


def test_a_sum_to_which_rows_of_zeros_add_nothing_runs(key):
    def squares(x, y, batch):
        return jnp.sum((batch.data * (y - 5)) ** 2) / 275

    rows = [*ROWS[:2], ROWS[2][:0]]
    assert train(squares, dbo.shards(rows, rows), key) == pytest.approx(5 / 3)


def test_a_plain_mean_runs_if_the_clients_draw_no_padding(key):
    def of_vectors(x, y, batch):
        return counting(x, y[0], batch)

    def run(size):
        method = dbo.federated.rabo(
            dbo.Problem(of_vectors, of_vectors),
            capacities=[1] * 3,
            upper_step=0.1,
            lower_step=0.5,
            sample=dbo.data.samplers.local(size),
        )
        return dbo.run(method, key, method.init(*jnp.zeros((2, 1, 1))), DATA, 1)[0].y

    assert run(3)[0, 0] == pytest.approx(5)
    with pytest.raises(ValueError, match="depends on padded"):
        run(4)


def test_a_masked_loss_that_is_not_finite_is_not_blamed_on_padding(key):
    rows = [*ROWS[:2], np.array([5.0, np.nan])]
    with pytest.raises(dbo.DivergedError, match="not finite at node 2"):
        train(masked, dbo.shards(rows, rows), key)


def test_half_precision_may_round_differently_without_the_padding():
    def rounded(x, y, batch):
        last_bit = 1 + len(batch.mask) % 2 * jnp.finfo("bfloat16").eps
        return last_bit * masked(x, y, batch).astype("bfloat16")

    data = jax.tree.map(lambda a: a[:2], DATA)
    problem = dbo.Problem(rounded, rounded)
    assert not dbo.data.padding.counted_padding(problem, (), jnp.zeros(()), data)
