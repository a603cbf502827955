"""What `run` does unasked: fresh batches, exact bytes, refusals and warnings."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from etils import epath

import dbojax as dbo
from dbojax._checkpoint import listing
from dbojax._runner.sweeps import batches_of

A, T, S = dbo.algorithms, dbo.topology, dbo.strategies
PROBLEM = dbo.Problem(
    lambda x, y, t: jnp.sum((y - t) ** 2) / 2,
    lambda x, y, t: jnp.sum((y - x - t) ** 2) / 2,
)
SIZES = {"upper_step": 0.1, "lower_step": 0.5}
PAIR, ZERO = T.ring(2), np.zeros(2)
CHANNEL = dbo.channels.exact(dbo.mixing.of_graph(PAIR))
ROUNDS = {
    "c2dfb": A.c2dfb(PROBLEM, graph=PAIR, inner_steps=3, **SIZES),
    "c2dfb_plus": A.c2dfb_plus(PROBLEM, 9, graph=PAIR, inner_steps=3),
    "ma_dsbo": A.ma_dsbo(
        PROBLEM, channel=CHANNEL, inner_steps=3, linear_steps=2, **SIZES
    ),
}
LIMITED = {
    "ef_soba_plus": lambda p, steps: A.ef_soba_plus(p, steps, compressor=None),
    "local steps": lambda p, steps: A.ef_soba_plus(p, steps, local_steps=3),
    "c2dfb_plus": lambda p, steps: A.c2dfb_plus(p, steps, graph=PAIR),
    "step_rule": lambda p, steps: A.c2dfb(
        p, graph=PAIR, step_rule=A.AdaptiveSteps(steps), **SIZES
    ),
}


@pytest.mark.parametrize("name", ROUNDS)
def test_a_method_states_its_inner_rounds(name):
    assert batches_of(ROUNDS[name]).fresh == 3


@pytest.mark.parametrize("form", ["sampler", "host", "sweep"])
def test_each_inner_round_gets_its_own_batch(form, key):
    method, start, batches = ROUNDS["c2dfb"], ZERO, lambda key, t: jnp.full(2, 1.0 * t)
    if form == "host":
        batches = dbo.from_host(lambda t: np.full(2, 1.0 * t))
    if form == "sweep":
        method = dbo.sweep(lambda _: ROUNDS["c2dfb"], [0], batch_axis=None)
        start = ZERO[None]
    state, _ = dbo.run(method, key, method.init(start, start), batches, 1)
    # From 0, z moves halfway to the batches 0, 1 and 2 in turn.
    np.testing.assert_allclose(state.z, 1.25)


@pytest.mark.parametrize("on_host", [False, True])
def test_a_checkpoint_from_shared_batches_is_of_the_same_data(on_host, key, tmp_path):
    method, rows = ROUNDS["c2dfb"], np.arange(12.0).reshape(2, 6)
    batches = dbo.data.samplers.minibatches(rows, 2)
    if on_host:
        batches = dbo.from_host(lambda t: rows + t)
    start = method.init(ZERO, ZERO)

    def notes(method, name):
        dbo.run(method, key, start, batches, 2, checkpoint=tmp_path / name)
        [part] = listing.entries(epath.Path(tmp_path / name))
        return [part.open().manifest.notes[name] for name in ("data", "last_batch")]

    # A function around the step gets one batch, as every such method once did.
    assert notes(method, "fresh") == notes(lambda *a: method.step(*a), "shared")


def test_a_loader_that_runs_out_is_told_of_the_inner_rounds(key):
    method, loaded = ROUNDS["c2dfb"], dbo.from_host(lambda t: np.ones((5, 2))[t])
    with pytest.raises(ValueError, match="inner round takes its own"):
        dbo.run(method, key, method.init(ZERO, ZERO), loaded, 5)


@pytest.mark.parametrize("name", LIMITED)
def test_steps_beyond_those_of_the_method_are_refused(name, key):
    build = functools.partial(LIMITED[name], steps=30)
    method = build(PROBLEM)
    start = jax.tree.map(jnp.zeros_like, jax.eval_shape(method.init, ZERO, ZERO))
    refused = functools.partial(pytest.raises, ValueError, match="with `steps=31`")
    with refused():
        dbo.run(method, key, start, ZERO, 31)
    with refused():
        dbo.run(method, key, start._replace(step=start.step + 20), ZERO, 11)
    with refused():
        batches_of(dbo.sweep(lambda _: method, [0])).check_steps(31)


def test_a_run_may_reach_the_steps_of_its_method_in_parts(key):
    method = LIMITED["ef_soba_plus"](PROBLEM, 30)
    state, history = dbo.run(method, key, method.init(ZERO, ZERO), ZERO + 1, 20)
    for options in {"num_steps": 30, "resume": history}, {"num_steps": 10}:
        assert dbo.run(method, key, state, ZERO + 1, **options)[0].step == 30
    with pytest.raises(ValueError, match="with `steps=31`"):
        dbo.run(method, key, state, ZERO + 1, 31, resume=history)
    with pytest.raises(ValueError, match="with `steps=31`"):
        dbo.minimize(PROBLEM, 0.0, 0.0, ZERO, method=lambda _: method, steps=31)
    assert batches_of(A.ef_soba_plus(PROBLEM, 30, upper_step=0.1)).steps is None


def test_steps_and_rounds_that_int32_cannot_count_are_refused(key):
    method = ROUNDS["c2dfb"]
    with pytest.raises(ValueError, match="below 2,147,483,648 steps"):
        dbo.run(method, key, method.init(ZERO, ZERO), ZERO, 2**31)
    with pytest.raises(ValueError, match="2³¹ steps or inner rounds"):
        dbo.run(method, key, method.init(ZERO, ZERO), ZERO, 2**30)


def test_hypergradients_that_are_all_zero_give_a_warning(key):
    problem = PROBLEM._replace(lower=lambda x, y, t: (y - jnp.round(x)) ** 2 / 2)
    method = A.soba(problem, channel=dbo.channels.server(), **SIZES)
    given = method, key, method.init(ZERO, ZERO), ZERO + 5
    with pytest.warns(UserWarning, match="All hypergradients were zero") as said:
        dbo.run(*given, 10)
    assert [each.filename for each in said] == [__file__]
    dbo.run(*given, 10, measure=20)  # none was measured


def tracking(channel):
    y, fixed = S.gradient_tracking(channel, optax.sgd(0.1)), S.fixed()
    return A.compose(PROBLEM, dbo.oracles.soba(PROBLEM), A.Phase(fixed, y, fixed))


def test_a_sweep_counts_the_links_of_each_graph(key):
    ws = np.stack([T.metropolis(graph(5)) for graph in (T.complete, T.ring, T.star)])

    def build(w):
        return tracking(dbo.channels.exact(dbo.mixing.dense(w)))

    all_three, start = dbo.sweep(build, ws, batch_axis=None), np.zeros((3, 5))
    _, history = dbo.run(all_three, key, all_three.init(start, start), start[0], 4)
    # In each step, a link carries y and its tracker in float64.
    assert history["total_bytes"][-1].tolist() == [4 * 16 * n for n in (20, 10, 8)]


@pytest.mark.parametrize("form", ["seeds", "sweep"])
def test_several_runs_refuse_the_copies_of_another_graph(form, key):
    def on(graph):
        mix, compressor = dbo.mixing.of_graph(graph), dbo.compressors.top_k(1)
        return tracking(dbo.channels.choco_links(mix, compressor, 0.3))

    order, values = np.array([0, 2, 4, 1, 3]), np.arange(5.0)
    old, new = on(T.ring(5)), on(T.ring(5)[order][:, order])
    state, _ = dbo.run(old, key, old.init(values, values), values, 3)
    options = {"seeds": 2}
    if form == "sweep":
        old, new = (
            dbo.sweep(lambda _, m=m: m, [0], batch_axis=None) for m in (old, new)
        )
        state, options = dbo.replicate(state, 1), {}
    dbo.run(old, key, state, values, 1, **options)
    with pytest.raises(ValueError, match="another graph"):
        dbo.run(new, key, state, values, 1, **options)
