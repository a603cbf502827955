"""A pairing that misses the solution warns, and one that finds it does not."""

import itertools
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax import algorithms as A
from dbojax import channels as C
from dbojax import compressors as Q
from dbojax import strategies as S
from dbojax._pairings import probes
from dbojax.bench.engine import serving
from tests.helpers.pairings import (
    PROBLEM,
    RING,
    D,
    N,
    at_init,
    composed,
    least_error,
    said,
)

pytestmark = pytest.mark.usefixtures("float32")
TOP, SGD, ADAM, V = (
    Q.top_k(0.5),
    optax.sgd(0.1),
    optax.adam(0.1),
    np.zeros((N, D), "f4"),
)
GOSSIP, SHARED = C.exact(RING), S.allreduce(C.server(), SGD)
SIZES = {"upper_step": 0.1, "lower_step": 0.1}
ONE_WAY = dbo.topology.exponential(N) & (np.arange(N * N).reshape(N, N) != 1)
GRAPHS = {
    "exact": GOSSIP,
    "lossy": C.exact(dbo.mixing.lossy(RING, 0.2)),
    "choco": C.choco(RING, TOP, 0.3),
}
SERVERS = {
    "server": C.server(),
    "top_k": C.server(TOP),
    "ef14": C.ef14(TOP),
    "ef21": C.ef21(TOP),
    "diana": C.diana(Q.random_k(0.5)),
}
FURTHER = {
    "bfloat16": C.server(Q.cast(jnp.bfloat16)),
    "ef14 of bfloat16": C.ef14(Q.cast(jnp.bfloat16)),
    "int8": C.server(Q.int8()),
    "blockwise": C.server(Q.blockwise()),
    "sign": C.server(Q.sign()),
    "scaled": C.server(Q.scaled(Q.random_k(0.5))),
    "downlink": C.server(None, TOP),
    "decay": C.ef14(TOP, decay=0.5),
    "smoothed": C.smoothed(C.server(), 0.3),
    "relay": C.relay(RING, TOP),
}
OPTIMIZERS = {
    "sgd": optax.sgd,
    "momentum": lambda rate: optax.sgd(rate, 0.5),
    "adam": optax.adam,
    "clipped": lambda rate: optax.chain(optax.clip(0.5), optax.sgd(rate)),
}
ACCEPTED = {
    "allreduce": SERVERS,
    **dict.fromkeys(["exact_diffusion", "extra", "nids"], GRAPHS),
    **dict.fromkeys(["diffusion_atc", "diffusion_cta"], GRAPHS | SERVERS),
    **dict.fromkeys(["gradient_tracking", "gradient_tracking_atc"], GRAPHS | SERVERS),
}
CELLS = [(s, c, o) for s in ACCEPTED for c in ACCEPTED[s] for o in OPTIMIZERS]
CELLS += itertools.product(
    ["allreduce", "diffusion_atc", "gradient_tracking"], FURTHER, ["sgd"]
)


@pytest.mark.parametrize(
    ("strategy", "channel", "optimizer"),
    CELLS,
)
def test_a_cell_is_right_or_warns(strategy, channel, optimizer):
    rule, link = getattr(S, strategy), (GRAPHS | SERVERS | FURTHER)[channel]
    text = at_init(composed(rule(link, OPTIMIZERS[optimizer](0.01))))
    error = least_error(rule, link, OPTIMIZERS[optimizer])
    assert error > 1e-3 if text else error < 0.03
    assert not text or f"`{strategy}`" in text


def test_the_other_cells_are_refused():
    with pytest.raises(ValueError, match="gradient_push"):
        C.exact(dbo.mixing.mixer(dbo.topology.push_weights(ONE_WAY)))
    for strategy, accepted in ACCEPTED.items():
        for name in (GRAPHS | SERVERS).keys() - accepted:
            with pytest.raises(ValueError, match="needs a channel"):
                getattr(S, strategy)((GRAPHS | SERVERS)[name], SGD)


def test_optimizers_are_judged_by_their_behavior():
    labels, v = {"a": 0, "b": 1}, {"a": V[:, 0], "b": np.zeros((N, 30, 30), "f4")}
    linear = (
        optax.sgd(optax.cosine_decay_schedule(0.1, 10), 0.9, True, jnp.bfloat16),
        optax.chain(optax.add_decayed_weights(0.1), optax.ema(0.9), SGD),
        optax.partition({0: SGD, 1: optax.set_to_zero()}, labels),
        optax.apply_if_finite(optax.noisy_sgd(0.1, key=0), 3),
    )
    others = (
        optax.radam(0.1),
        optax.adam(lambda count: 0.1 * (count > 500)),
        optax.MultiSteps(optax.adamw(optax.linear_schedule(0, 0.1, 100)), 8),
        optax.partition({0: optax.sign_sgd(1e-6), 1: SGD}, labels),
        optax.chain(optax.clip_by_global_norm(10.0), SGD),
    )
    for tx in linear + others:
        text = said(S.exact_diffusion(GOSSIP, tx).init, v)
        assert ("gradient_tracking" in text) == (tx in others)


def test_nothing_is_said_where_adam_is_right_or_cannot_be_probed():
    assert not said(S.diffusion_cta(C.local(), ADAM).init, V)
    assert not said(S.diffusion_cta(C.server(), ADAM).init, V[:1])
    calls = []
    logging = optax.stateless(lambda d, _: jax.debug.callback(calls.append, d) or d)
    assert not said(S.nids(GOSSIP, optax.chain(logging, ADAM)).init, V)
    assert not calls


def test_a_warning_passes_wrappers_and_jit_and_steps_do_not_repeat_it(key):
    inner = S.moving_average(S.nids(GOSSIP, ADAM), 0.5)
    method = composed(
        dbo.Strategy(lambda v: inner.init(v), lambda *a: inner.update(*a))
    )
    with pytest.warns(dbo.BiasWarning, match="`nids`"):
        state = jax.jit(method.init)(V, V)
    assert not said(jax.eval_shape, method.step, key, state, V)
    assert "`nids`" in at_init(method)


def test_equal_parts_compile_no_second_probe(compilations):
    def cell():
        return at_init(composed(S.diffusion_atc(C.ef14(TOP), optax.adam(0.1))))

    first, count = cell(), len(compilations)
    assert "not linear" in first
    assert "does not vanish" in first
    assert (cell(), len(compilations)) == (first, count)


def test_servers_are_judged_by_their_behavior_at_the_size_of_the_variable():
    def late(inner):
        def exchange(key, v, state):
            mean, rest, traffic = inner.exchange(key, *state)
            return mean, (v, rest), traffic

        return dbo.Channel(lambda v: (v, inner.init(v)), exchange, "server")

    for channel, size, is_biased in (
        (late(C.server(TOP)), D, True),
        (late(C.ef14(Q.top_k(0.001))), 5000, False),
        (late(C.server(Q.random_k(0.01))), 5000, False),
        (C.server(Q.scaled(Q.random_k(0.5))), D, False),
        (C.server(Q.blockwise(unbiased=True)), 5000, False),
        (C.server(Q.top_k(1000)), 5000, True),
        (C.server(Q.top_k(1000)), 1000, False),
        (C.server(TOP), 1, False),
    ):
        text = said(S.allreduce(channel, SGD).init, jnp.zeros((N, size)))
        assert ("ef21" in text) == is_biased, size


def test_communicate_and_federated_clients_warn_too():
    def of(channel, params):
        return said(dbo.communicate(channel, nodes=N, axis_name=None).init, params)

    assert "error feedback" in of(C.server(TOP), V[0])
    assert "relay" in of(GOSSIP, V)
    assert not of(C.relay(RING, TOP), V[0])
    assert not of(C.exact(dbo.mixing.mixer(np.full((N, N), 1 / N))), V)
    options = SIZES | {"capacities": [1.0] * N, "compressor": TOP}
    assert "error_feedback=True" in at_init(dbo.federated.rafbo(PROBLEM, **options))
    assert not at_init(dbo.federated.rafbo_plus(PROBLEM, **options))


def test_updates_of_another_shape_warn_unless_they_are_constant():
    private = optax.contrib.dpsgd(0.1, 100.0, 0.0, key=0)
    frozen = optax.stateless(lambda d, _: jnp.zeros(()))
    for make in A.c_soba, A.fg2u:
        assert "shapes" in at_init(make(PROBLEM, upper_step=private, lower_step=0.1))
        assert not at_init(make(PROBLEM, upper_step=frozen, lower_step=0.1))


def test_y_and_z_must_belong_to_one_lower_level():
    own, neumann = S.diffusion_cta(C.local(), SGD), dbo.oracles.neumann(PROBLEM, 3)
    assert "of z sends nothing" in at_init(composed(SHARED, z=own))
    assert "of y sends nothing" in at_init(composed(SHARED, own, SHARED))
    assert "own lower level" in at_init(composed(SHARED, oracle=neumann))
    assert not at_init(composed(SHARED, own, oracle=neumann))
    assert not at_init(composed(SHARED, own))
    assert "never agree" in said(S.gradient_tracking(C.local(), SGD, GOSSIP).init, V)
    assert not at_init(composed(SHARED, z=own), n=1)
    assert not at_init(A.dsbo(PROBLEM, channel=GOSSIP, **SIZES))


def test_local_steps_warn_of_a_projection_that_couples_entries():
    def of(project, **options):
        return at_init(composed(S.projected(SHARED, project), SHARED, **options))

    ball = optax.projections.projection_l2_ball
    assert "projection of x" in of(ball, local_steps=10)
    assert "projection of x" in of(optax.projections.projection_simplex, local_steps=2)
    assert not of(lambda v: v.at[:2].max(0.0).clip(max=np.arange(D)), local_steps=10)
    assert not of(ball)


def test_workers_of_a_benchmark_keep_the_category():
    events = []
    with serving._captured(events.append):
        warnings.warn("biased", dbo.BiasWarning, stacklevel=1)
    assert events[0][1][:2] == ("biased", dbo.BiasWarning)


def test_a_traced_setting_changes_no_verdict():
    for name, make in OPTIMIZERS.items():
        method = dbo.sweep(lambda a, tx=make: composed(S.nids(GOSSIP, tx(a))), [0, 0.1])
        text = said(jax.eval_shape, method.init, *np.zeros((2, 2, N, D)))
        assert ("not linear" in text) == (name in ("adam", "clipped"))

    def start(radius):
        x = S.projected(
            SHARED, lambda v: optax.projections.projection_l2_ball(v, radius)
        )
        return composed(x, SHARED, local_steps=2).init(V, V)

    assert "projection of x" in said(jax.eval_shape, start, 1.0)


def test_a_probe_is_not_unrolled_without_jit():
    calls = []

    def update(*args):
        calls.append(None)
        if len(calls) > 20:
            pytest.fail("The probe calls the optimizer for each of its steps.")
        return ADAM.update(*args)

    with jax.disable_jit():
        assert "not linear" in said(
            S.nids(GOSSIP, ADAM._replace(update=update)).init, V
        )


def test_a_loop_that_may_not_end_is_not_probed():
    def onto_ball(v):  # a bisection would hang, where this one would only warn
        return jax.lax.while_loop(lambda v: v @ v > 1, lambda v: v / 2, v)

    assert not at_init(composed(S.projected(SHARED, onto_ball), SHARED, local_steps=2))


def test_a_probe_may_fail_only_in_a_part_of_the_user(monkeypatch, caplog):
    fixed_shapes = optax.stateless(lambda d, _: d.reshape(300))
    assert not said(S.nids(GOSSIP, fixed_shapes).init, np.zeros((N, 300)))
    assert "cannot reshape" in caplog.text
    monkeypatch.setattr(probes, "_samples", None)
    with pytest.raises(pytest.fail.Exception, match="built-in parts"):
        S.nids(GOSSIP, ADAM).init(V)


def test_only_a_minimax_oracle_may_project_y_alone():
    def directions(key, x, y, z, memory, batch):
        return (y, -x, z), memory

    calls = dbo.Calls(gradients=1), dbo.Calls(gradients=1), dbo.Calls()
    minimax = dbo.Oracle(lambda x, y: ((), ()), directions, calls)
    y = S.projected(SHARED, optax.projections.projection_simplex)
    assert not at_init(composed(SHARED, y, S.fixed(), minimax))
    for oracle in dbo.oracles.soba(PROBLEM), dbo.oracles.neumann(PROBLEM, 3):
        assert "y is projected" in said(composed, SHARED, y, SHARED, oracle)
