"""The recipes for outsized messages, stale messages, and clipping with noise."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from scipy import integrate, stats

import dbojax as dbo
from examples.recipes import noisy, outsized, stale

KEY, SECRET, SERVER = jax.random.key(0), jax.random.key(1), dbo.channels.server()
V = np.random.default_rng(0).normal(size=(8, 4))


def tree(v):
    return {"a": jnp.asarray(v[:, 0]), "b": jnp.asarray(v[:, 1:])}


def flat(v):
    return np.c_[v["a"], v["b"]]


def exchange(channel, v, key=KEY, state=None, place=lambda v: v):
    v = place(tree(v))
    state = channel.init(dbo.nodes.zeros(v)) if state is None else state
    mean, state, traffic = jax.jit(channel.exchange)(key, v, state)
    return flat(mean)[-1], state, traffic


def on_mesh(v):
    return dbo.place(v, dbo.mesh(8))


def test_outsized_and_broken_messages_are_left_out_and_the_norms_count():
    channel, broken = outsized.screened(SERVER), V.copy()
    broken[0] *= 100
    broken[1, 2] = np.nan
    np.testing.assert_allclose(exchange(channel, V)[0], V.mean(0))
    mean, _, traffic = exchange(channel, broken, place=on_mesh)
    np.testing.assert_allclose(mean, V[2:].mean(0))
    assert traffic == dbo.Traffic(8 * 5, 2 * 8 * 8 * 5, rounds=4, down=8 * 5)


def test_screening_keeps_the_solution_on_sound_data_and_the_median_does_not():
    def check(channel):
        steps = {"channel": channel, "upper_step": 0.02, "lower_step": 0.05}
        dbo.testing.check_method(lambda p: dbo.algorithms.soba(p, **steps))

    def median(key, v, state):
        return SERVER.exchange(key, dbo.replicate(jnp.median(v, 0), len(v)), state)

    check(outsized.screened(SERVER))
    with pytest.warns(dbo.BiasWarning), pytest.raises(AssertionError, match="wrong"):
        check(SERVER._replace(exchange=median))


def test_the_timetable_of_three_sites():
    durations = np.tile([2.5, 1.0, 1.0], (4, 1))
    times, begins, arrives = stale.timetable(durations, 2)
    assert times.tolist() == [1, 2, 3, 4]
    assert arrives.astype(int).tolist() == [[0, 1, 1], [0, 1, 1], [1, 1, 0], [0, 1, 1]]
    np.testing.assert_array_equal(begins[1:], arrives[:-1])
    assert not stale.timetable(durations, 2, abandon=True)[2][:, 0].any()
    assert stale.timetable(durations, 3)[0].tolist() == [2.5, 5, 7.5, 10]


def test_the_server_averages_the_values_that_last_arrived():
    rng, dense = np.random.default_rng(1), dbo.channels.ef21(dbo.compressors.identity())
    _, begins, arrives = map(
        np.asarray, stale.timetable(rng.exponential(size=(6, 8)), 3)
    )
    channel = stale.delayed(dense, jnp.asarray(begins), jnp.asarray(arrives), 3)
    state, pending, known = None, 0 * V, 0 * V
    for t, v in enumerate(rng.normal(size=(6, *V.shape))):
        mean, state, traffic = exchange(channel, v, state=state)
        pending[begins[t]] = v[begins[t]]
        known[arrives[t]] = pending[arrives[t]]
        np.testing.assert_allclose(mean, known.mean(0), atol=1e-14)
        assert traffic.total == 2 * 3 * 4 * 8  # only the arriving sites, both ways
    assert np.isnan(exchange(channel, V, state=state)[0]).all()  # past the timetable


def test_one_client_moves_the_sum_by_at_most_the_clip():
    channel, absent = noisy.noisy_mean(0.5, 2.0, SECRET), V.copy()
    absent[0] = 0
    base, _, traffic = exchange(channel, absent)
    for message, shift in (1e6 * V[0], 0.5), (np.inf * V[0], 0), (np.full(4, 0.1), 0.2):
        mean, _, _ = exchange(channel, np.r_[message[None], V[1:]])
        assert 8 * np.linalg.norm(mean - base) == pytest.approx(shift)
    assert traffic == exchange(SERVER, V)[2]


def test_the_noise_is_fresh_has_its_scale_and_needs_the_secret():
    channel, zeros = noisy.noisy_mean(0.5, 2.0, SECRET), np.zeros((8, 5000))
    first, state, _ = exchange(channel, zeros)
    assert stats.kstest(first * 8 / (0.5 * 2.0), "norm").pvalue > 1e-3
    np.testing.assert_allclose(first, exchange(channel, zeros, place=on_mesh)[0])
    later = exchange(channel, zeros, state=state)[0]
    one, other = (exchange(noisy.server_for(1.0, 1, 0.5), zeros)[0] for _ in range(2))
    assert abs(np.corrcoef([first, later, one, other]) - np.eye(4)).max() < 0.1


def test_variables_that_share_the_channel_get_independent_noise():
    flat_problem = dbo.Problem(*[lambda x, y, batch: 0 * x @ y] * 2)
    channel, zeros = noisy.noisy_mean(1e3, 1e-3, SECRET), np.zeros((2, 5000))
    method = dbo.algorithms.soba(
        flat_problem, channel=channel, upper_step=1.0, lower_step=1.0
    )
    state, _ = jax.jit(method.step)(KEY, method.init(zeros, zeros), zeros)
    assert abs(np.corrcoef([v[0] for v in state[:3]]) - np.eye(3)).max() < 0.1


# (noise, exchanges): ε at δ = 1e-5 by the PLD accountant of dp-accounting 0.7.0
PEER = {
    (1.0, 1): 4.377178,
    (3.0, 30): 8.940357,
    (20.0, 30): 1.023833,
    (50.0, 1000): 2.594383,
}


@pytest.mark.parametrize(("noise", "exchanges"), PEER)
def test_the_accountant_agrees_with_a_peer_and_with_the_definition(noise, exchanges):
    epsilon = noisy.epsilon(noise, exchanges)
    assert epsilon == pytest.approx(PEER[noise, exchanges], rel=1e-4)
    # The sum of the released values is a sufficient statistic.
    with_client, without = (
        stats.norm(m, noise * exchanges**0.5) for m in (exchanges, 0)
    )
    points = np.linspace(*with_client.ppf([1e-14, 1 - 1e-14]), 200_001)
    excess = with_client.pdf(points) - np.exp(epsilon) * without.pdf(points)
    assert integrate.trapezoid(excess.clip(0), points) == pytest.approx(1e-5, rel=1e-4)


def test_the_script_calibrates_its_noise_to_its_exchanges():
    draw = exchange(noisy.server_for(1.0, 30, 0.5), np.zeros((8, 20_000)))[0]
    assert noisy.epsilon(draw.std() * 8 / 0.5, 30) == pytest.approx(1.0, rel=0.05)
    method = dbo.algorithms.personal(
        dbo.Problem(noisy.upper, noisy.lower),
        channel=noisy.noisy_mean(1e9, 0.0, SECRET),
        upper_step=optax.sgd(0.1),
    )
    x = dict.fromkeys(("mean", "log_strength"), V)
    state = jax.eval_shape(method.init, x, V)
    batch = np.ones((8, 2, 4)), V[:, :2]
    traffic = jax.eval_shape(method.step, KEY, state, batch)[1].traffic
    assert (traffic.rounds, traffic.message) == (2, 2 * 4 * 8)  # one exchange a step


@pytest.mark.usefixtures("float32")
@pytest.mark.release
class TestScripts:
    def test_outsized(self, monkeypatch):
        monkeypatch.setattr(outsized, "SEEDS", 1)
        sound, both, broken, screened, removed = (
            a[0] for a in outsized.main().values()
        )
        chex.assert_trees_all_close((both, screened), (sound, removed), atol=0.6)
        assert screened > broken + 3

    def test_stale(self):
        times = stale.main()
        wait, deadline, late = (t for k, t in times.items() if "one" in k[0])
        assert late < wait / 8 < deadline == np.inf
        wait, deadline, late = (t for k, t in times.items() if "random" in k[0])
        assert deadline < late < wait / 2

    def test_noisy(self):
        errors = noisy.main()
        assert (
            errors["ε = inf, learned prior"] < errors["ε = inf, mean of the models"] / 2
        )
        assert errors["ε = 8, learned prior"] < errors["ε = 8, mean of the models"]
        assert errors["ε = 8, mean of the models"] < errors["each client alone"]
