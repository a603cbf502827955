"""`strategies.fixed`: its costs, its metrics, and the options of `compose`."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.algorithms import Phase, compose
from dbojax.distributed import rounds
from tests.helpers.clients import one_round

N, KEY, RNG = 8, jax.random.key(0), np.random.default_rng(0)
H, C = DATA = RNG.uniform(0.5, 2, (N, 3)), RNG.normal(size=(N, 3))
BEST = (H * C).sum(0) / H.sum(0)
# f rises while y approaches its solution.
PROBLEM = dbo.Problem(
    lambda x, y, b: y["w"] @ y["w"],
    lambda x, y, b: b[0] @ (y["w"] - b[1]) ** 2 / 2 + y["b"] ** 2 / 2,
)
S, SOBA, Y = dbo.strategies, dbo.oracles.soba(PROBLEM), {"w": 0 * H, "b": np.zeros(N)}
FIXED, MEAN = S.fixed(), S.allreduce(dbo.channels.server(), optax.sgd(0.1))
RING = dbo.channels.exact(
    dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(N)))
)


def one_level(y, **options):
    return compose(PROBLEM, SOBA, Phase(FIXED, y, FIXED), **options)


def run(method, steps, x=(), place=lambda tree: tree, data=DATA, **options):
    state = method.init(*place((x, Y)))
    return dbo.run(method, KEY, state, place(data), steps, **options)


def test_one_level_costs_a_gradient_and_the_messages_of_y():
    x = RNG.normal(size=(N, 2))
    state, history = run(one_level(S.gradient_tracking(RING, optax.sgd(0.05))), 500, x)
    np.testing.assert_allclose(state.y["w"], np.tile(BEST, (N, 1)), atol=1e-8)
    np.testing.assert_array_equal(state.x, x)
    costs = {n: history[n][0] for n in ("gradients", "products", "rounds")}
    assert costs == {"gradients": 1, "products": 0, "rounds": 1}
    assert history["total_bytes"][0] == 2 * N * 2 * 4 * 8  # links, y and its tracker
    least = (H * (BEST - C) ** 2).sum() / N / 2
    assert history["lower"][-1] == pytest.approx(least)
    assert not {"upper", "hypergrad_norm", "hyperobjective"} & set(history)
    assert history.problems() == []


def test_only_a_real_rise_of_the_loss_is_a_problem():
    """Nodes first fit their own data, so `lower` dips below its value at consensus."""
    waves = H, np.cos(np.arange(N) * 2 * np.pi / N)[:, None] + 0 * C
    good, bad = (
        run(one_level(S.extra(RING, optax.sgd(rate))), 60, data=waves)[1]
        for rate in (0.2, 0.9)
    )
    assert good["lower"].min() < 0.8 * good["lower"][-1]
    assert good.problems() == []
    assert "got worse" in bad.problems()[0]


def test_a_phase_of_fixed_variables_adds_nothing():
    phases = Phase(x=FIXED, z=FIXED, times=7), Phase(y=MEAN, times=2)
    method = compose(PROBLEM, SOBA, *phases)
    _, metrics = jax.eval_shape(method.step, KEY, method.init((), Y), DATA)
    assert (metrics.calls, metrics.traffic.rounds) == (dbo.Calls(gradients=2), 4)
    with pytest.raises(ValueError, match="does not move x"):
        dbo.true_scores(PROBLEM, method, DATA)


@pytest.mark.slow
@pytest.mark.parametrize("local_steps", [None, 3])
def test_participants_on_a_mesh_and_after_a_resume(local_steps, tmp_path):
    method = one_level(MEAN, participants=4, local_steps=local_steps)
    whole, history = run(method, 6)
    assert history["gradients"][-1] == 6 * (local_steps or 1)
    assert local_steps or history["total_bytes"][0] == 2 * 4 * 4 * 8
    options = {"place": lambda v: dbo.place(v, dbo.mesh(N)), "checkpoint": tmp_path}
    run(method, 3, **options)
    resumed, _ = run(method, 6, **options)
    assert optax.tree.norm(whole.y) > 0.1
    chex.assert_trees_all_close(resumed.y, whole.y, atol=1e-12)


def test_real_clients_equal_the_simulation(tmp_path):
    method, y = one_level(MEAN), jax.tree.map(lambda a: a[0], Y)
    protocol = dbo.federated.protocol(method, jnp.ones(2), y, clients=N)
    server = rounds.Server(protocol, tmp_path / "server", KEY)

    def load(client, t, directory=None):
        return H[client], C[client]

    for _ in range(2):
        one_round(server, load)
    simulated = dbo.node_mean(run(method, 2)[0].y)
    chex.assert_trees_all_close(server.model.y, simulated)


def test_a_variable_is_fixed_only_on_request_and_where_that_is_sound():
    penalty = dbo.oracles.penalty(PROBLEM, 10.0)
    for oracle, phase, tie, match in (
        (SOBA, Phase(MEAN, MEAN), 0, "exactly one phase"),
        (SOBA, Phase(FIXED, FIXED, FIXED), 0, "all `fixed`"),
        (penalty, Phase(FIXED, MEAN, FIXED), 0, "z cannot be `fixed`"),
        (penalty, Phase(MEAN, FIXED, MEAN), 0.05, "y cannot be `fixed`"),
    ):
        with pytest.raises(ValueError, match=match):
            compose(PROBLEM, oracle, phase, tie=tie)
    with pytest.warns(dbo.BiasWarning, match="z is fixed"):
        compose(PROBLEM, SOBA, Phase(MEAN, MEAN, FIXED)).init(0 * H, Y)
    # Warnings are errors, and these have no hypergradient that z could spoil.
    one_level(S.projected(MEAN, optax.projections.projection_l2_ball)).init((), Y)
    compose(PROBLEM, SOBA, Phase(MEAN, FIXED, FIXED)).init(0 * H, Y)


def test_a_step_with_fixed_variables_takes_a_mask():
    method, mask = one_level(MEAN), dbo.Participation(np.arange(N) < 3, 3)
    state, _ = jax.jit(method.step)(KEY, method.init((), Y), DATA, mask)
    np.testing.assert_allclose(state.y["w"][-1], 0.1 * (H * C)[:3].mean(0))
