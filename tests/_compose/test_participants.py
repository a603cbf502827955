"""Only the participants compute, with the results of masking the others."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._compose.step_sizes import size_at
from dbojax.algorithms import Phase, compose
from dbojax.nodes import _participants

A, C, S, KEY = dbo.algorithms, dbo.channels, dbo.strategies, jax.random.key(0)
TOP, ROWS = dbo.compressors.top_k(0.5), np.random.default_rng(0).normal(size=(8, 5, 4))


def upper(x, y, rows):
    return jnp.mean((rows @ y - 1) ** 2)


PROBLEM = dbo.Problem(upper, lambda x, y, b: upper(x, y, b) + jnp.sum((y - x) ** 2))
SOBA, SGD = dbo.oracles.soba(PROBLEM), optax.sgd(0.05)


def composed(count, *channels, optimizer=SGD, **options):
    moves = (S.allreduce(own, optimizer) for own in channels or [C.server()] * 3)
    return compose(PROBLEM, SOBA, Phase(*moves), participants=count, **options)


def with_a_strategy_that_ignores_the_mask(count):
    own = dbo.Strategy(
        lambda v: (), lambda key, v, d, state, mask: (v - d / 9, (), dbo.Traffic())
    )
    return compose(
        PROBLEM, SOBA, Phase(S.allreduce(C.server(), SGD), own, own), participants=count
    )


METHODS = {
    "soba": composed,
    "local steps": lambda k: composed(k, local_steps=2),
    "plus": lambda k: A.ef_soba_plus(PROBLEM, 9, participants=k, compressor=None),
    "channels": lambda k: composed(
        k,
        C.ef14(TOP, TOP, per_sender=True),
        C.smoothed(C.ef21(TOP), 0.5),
        C.diana(dbo.compressors.random_k(0.5)),
    ),
    "own": with_a_strategy_that_ignores_the_mask,
}


@pytest.mark.parametrize("name", ["channels", "own"])
@pytest.mark.filterwarnings("ignore::dbojax.BiasWarning")
def test_gathering_gives_the_states_and_metrics_of_masking(name, monkeypatch):
    def ends():
        method = METHODS[name](3)
        state, history = dbo.run(
            method, KEY, method.init(*jnp.zeros((2, 8, 4))), ROWS, 9
        )
        return state, {n: history[n] for n in history if n != "seconds"}

    gathered = ends()
    monkeypatch.setattr(_participants, "rows_of", lambda mask: None)
    chex.assert_trees_all_close(gathered, ends(), atol=1e-10)
    assert gathered[0].x.any()


@pytest.mark.parametrize("name", ["soba", "plus"])
def test_ten_times_the_clients_take_less_than_three_times_the_operations(name):
    method = METHODS[name](20)

    def operations(n):
        state = jax.eval_shape(method.init, *jnp.zeros((2, n, 50)))
        step = jax.jit(lambda *given: method.step(*given)[0])
        lowered = step.lower(KEY, state, jax.ShapeDtypeStruct((n, 1000, 50), float))
        return lowered.compile().cost_analysis()["flops"]

    assert operations(2000) < 3 * operations(200)


def test_a_step_reads_only_the_participants_rows_of_a_ragged_sampler():
    sampler = dbo.data.samplers.minibatches([np.ones((64, 100))] * 200, 64, ragged=True)
    problem = dbo.Problem(*(lambda x, y, b, h=h: h(x, y, b.data) for h in PROBLEM))
    method = A.soba(
        problem, channel=C.server(), upper_step=1, lower_step=1, participants=4
    )
    step = jax.jit(lambda key, state: method.step(key, state, sampler(key, 0))[0])
    compiled = step.lower(KEY, method.init(*jnp.zeros((2, 200, 100)))).compile()
    assert compiled.memory_analysis().temp_size_in_bytes < 200 * 64 * 100 * 8 / 5


RAGGED = dbo.Problem(
    *(lambda x, y, b, h=h: b.mask.max() * h(x, y, b.data) for h in PROBLEM)
)
FEW = {"upper_step": 0.02, "lower_step": 0.02, "participants": 3}
MANY = {
    "ef14": lambda n: A.soba(RAGGED, channel=C.ef14(TOP), **FEW),
    "local steps": lambda n: compose(
        RAGGED,
        dbo.oracles.soba(RAGGED),
        Phase(*[S.allreduce(C.server(), SGD)] * 3),
        participants=3,
        local_steps=2,
    ),
    "rafbo": lambda n: dbo.federated.rafbo(RAGGED, capacities=[1.0] * n, **FEW),
}


@pytest.mark.parametrize("name", MANY)
def test_run_gives_the_results_of_a_wrapped_step_from_fewer_rows(name, monkeypatch):
    n, asked, permuted = 12, set(), dbo.data.samplers._by_hashing
    rows = [np.roll(ROWS[i % 8], i)[: 2 + i % 4] for i in range(n)]
    sampler = dbo.data.samplers.minibatches(
        dbo.Batch(rows, rows[::-1]), 2, ragged=True, by_size=name != "personal"
    )
    method = MANY[name](n)

    def spy(schedule, key, step, node, rows):
        asked.add(len(node.val))
        return permuted(schedule, key, step, node, rows)

    def ends(step):
        given = KEY, method.init(*jnp.zeros((2, n, 4))), sampler, 11
        state, history = dbo.run(step, *given, measure=4, every=3, evaluate=lambda _: 0)
        return state, {n: np.nan_to_num(history[n]) for n in history if n != "seconds"}

    monkeypatch.setattr(dbo.data.samplers, "_by_hashing", spy)
    wrapper = method._replace(step=lambda *given: method.step(*given))
    plain = ends(dbo.Traits.of(method).on(wrapper))
    assert asked == {n}
    chex.assert_trees_all_close(ends(method), plain, atol=1e-10)
    assert asked == ({n} if "local" in name else {n, 3})
    assert plain[0].y.any()


def test_few_of_many_are_distinct_and_equally_likely():
    n, count, draws = 1100, 20, 4000
    draw = jax.vmap(lambda key: dbo.participation(key, n, count).mask)
    masks = np.asarray(jax.jit(draw)(jax.random.split(KEY, draws)))
    assert (masks.sum(1) == count).all()
    single, pair = count / n, count * (count - 1) / (n * (n - 1))
    assert abs(masks.sum(0) - draws * single).max() < 5 * (draws * single) ** 0.5
    neighbors, expected = (masks & np.roll(masks, 1, 1)).sum(), draws * n * pair
    assert abs(neighbors - expected) < 5 * expected**0.5


@pytest.mark.slow
@pytest.mark.parametrize("name", ["plus", "composed"])
def test_schedules_count_the_steps_that_a_worker_has_missed(name):
    injected = optax.inject_hyperparams(optax.sgd)(optax.linear_schedule(0.002, 0, 100))
    options = {"lower_step": optax.linear_schedule(0.002, 0, 20), "bounds": (0, 0)}
    method = {
        "plus": A.ef_soba_plus(
            PROBLEM, 60, local_steps=5, participants=2, compressor=None, **options
        ),
        "composed": composed(2, optimizer=injected, local_steps=5),
    }[name]
    given = method, KEY, method.init(*jnp.zeros((2, 8, 4))), abs(ROWS), 60
    _, history = dbo.run(
        *given, every=20, evaluate=lambda s: {"y": method.solution(s)[1].mean()}
    )
    assert history.evaluated()["y"][0] > 0.05
    assert np.ptp(history.evaluated()["y"]) < 1e-6


def test_a_schedule_may_end_a_rounding_error_below_zero():
    assert size_at(lambda count: 0.002 * (1 - count) - 3e-11, 1) == 0
    assert np.isnan(size_at(lambda count: 0.002 * (1 - count), 2))
