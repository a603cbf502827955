"""The mean is over the nodes that a mask names, and a void step changes nothing."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

N, STEPS, RATE, CH, S = 4, 120, 0.1, dbo.channels, dbo.strategies
SGD, AVERAGE = optax.sgd(RATE), optax.sgd(1.0)
HERE, EF21 = {"nodes": N, "axis_name": None}, CH.ef21(dbo.compressors.identity())
TARGETS, W = (
    np.arange(8.0).reshape(N, 2) ** 2,
    dbo.topology.metropolis(dbo.topology.ring(N)),
)
TRACKING = S.gradient_tracking(CH.exact(dbo.mixing.mixer(W)), SGD)
OPTIMIZERS = {
    "server": lambda **place: optax.chain(
        dbo.communicate(EF21, **place), optax.apply_if_finite(SGD, 10)
    ),
    "allreduce": lambda **place: dbo.communicate(S.allreduce(EF21, SGD), **place),
    "local": lambda **place: dbo.optim.local_updates(SGD, AVERAGE, EF21, 2, **place),
    "graph": lambda **place: dbo.communicate(TRACKING, **place),
}


def events(seed, has_masks=True):
    """Draw who is named, whose gradient is NaN, and who then undoes the step."""
    rng = np.random.default_rng(seed)
    named, bad, undoes = (rng.random((STEPS, N)) < p for p in (0.7, 0.03, 0.6))
    named[rng.integers(STEPS, size=3)] = False
    away = slice(rng.integers(5, 20), rng.integers(90, 140)), rng.integers(N)
    named[away], bad[away] = False, has_masks and seed % 2
    named |= not has_masks
    return named, bad, undoes & bad & named


def loop(name, named, bad, undone):
    """Return the parameters after each step."""
    x, variates, tracker, last = np.zeros((4, N, 2))
    anchor, missed, step, path = np.zeros(2), np.zeros(N), 0, []

    def mean(rows, present):
        missed[:] = np.where(present, 0, missed + 1)
        gone = missed * present.sum() > 10 * N
        variates[gone], variates[present] = variates.mean(0), rows[present]
        return variates.mean(0) * present.any()

    for present, fails, undoes in zip(named, bad, undone, strict=True):
        g = np.where(fails[:, None], 0, x - TARGETS)
        if (fails & present).any():
            if name != "local":  # which takes attendance only in its exchanges
                missed[fails & present & ~undoes] = 0
        elif name == "graph":
            tracker, last = W @ tracker + g - last, g
            x = W @ x - RATE * tracker
        elif name == "local":
            x, step = x - RATE * g, step + 1
            if step % 2 == 0:
                anchor = anchor - mean(anchor - x, present)
                x = 0 * x + anchor
        else:
            x = x - RATE * mean(g, present)
        path.append(x)
    return np.stack(path, 1)


def trainer(tx, has_masks=True):
    """Return a function of the events that has the parameters after each step."""

    def train(start, targets, named, bad, undoes):
        def step(old, event):
            (params, state), (present, fails, undo) = old, event
            rows = jnp.broadcast_to(params, targets.shape)
            gradients = jnp.where(fails[..., None], jnp.nan, rows - targets)
            mask = dbo.Participation(present, N) if has_masks else None
            updates, state = tx.update(gradients, state, params, mask=mask)
            new = optax.tree.where(undo, old, (params + updates, state))
            return new, new[0]

        return jax.lax.scan(step, (start, tx.init(start)), (named, bad, undoes))[1]

    return train


def on_devices(tx, has_masks=True):
    run = jax.pmap(trainer(tx, has_masks), "nodes", in_axes=(0, 0, None, 1, 1))
    return lambda *drawn: np.asarray(run(0 * TARGETS, TARGETS, *drawn))


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_devices_that_undo_their_own_steps_equal_a_loop(name):
    run = on_devices(OPTIMIZERS[name](), name != "graph")
    for seed in range(8):
        drawn = events(seed, name != "graph")
        np.testing.assert_allclose(run(*drawn), loop(name, *drawn), atol=1e-9)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_one_program_that_undoes_whole_steps_equals_a_loop(name):
    run = jax.jit(trainer(OPTIMIZERS[name](**HERE), name != "graph"))
    start = np.zeros(2) if name == "server" else 0 * TARGETS
    for seed in range(8):
        named, bad, _ = events(seed, name != "graph")
        path = run(start, TARGETS, named, bad, (bad & named).any(1))
        path = np.broadcast_to(path.reshape(STEPS, -1, 2), (STEPS, N, 2))
        wanted = loop(name, named, bad, bad).swapaxes(0, 1)
        np.testing.assert_allclose(path, wanted, atol=1e-9)


def test_devices_of_cd_adam_plus_take_the_steps_of_a_run_without_overflows():
    run = on_devices(dbo.optim.cd_adam_plus(optax.adam(0.1)), has_masks=False)
    named, bad, undoes = events(0, has_masks=False)
    path, taken = run(named, bad, undoes), ~bad.any(1)
    assert (path == path[0]).all()
    np.testing.assert_array_equal(
        path[:, taken], run(named, ~named, ~named)[:, : taken.sum()]
    )


@pytest.mark.parametrize("make", [dbo.optim.cd_adam_plus, dbo.optim.cd_adam])
def test_adam_rests_without_workers_and_beside_a_broken_one(make):
    is_plus = make is dbo.optim.cd_adam_plus
    given = (optax.adam(0.1), None) if is_plus else (0.1, dbo.compressors.sign())
    tx = make(*given, **HERE)
    update = jax.jit(tx.update)
    params, everyone = jnp.zeros(2), np.ones(N, bool)
    _, state = update(
        TARGETS, tx.init(params), params, mask=dbo.Participation(everyone, N)
    )
    mu, broken = optax.tree.get(state, "mu"), jnp.asarray(TARGETS).at[1].set(jnp.nan)
    for gradients, named in [(TARGETS, ~everyone)] * 12 + [(broken, everyone)]:
        updates, state = update(
            gradients, state, params, mask=dbo.Participation(named, N)
        )
        assert not updates.any()
        np.testing.assert_array_equal(optax.tree.get(state, "mu"), mu)


def test_control_variates_forget_a_worker_that_has_left():
    tx = dbo.optim.local_updates(
        SGD, AVERAGE, CH.server(), 2, control_variates=True, **HERE
    )
    named = (np.arange(600)[:, None] < 20) | (np.arange(N) < 3)
    never = np.zeros_like(named)
    path = jax.jit(trainer(tx))(0 * TARGETS, TARGETS, named, never, never[:, 0])
    np.testing.assert_allclose(path[-1, 0], TARGETS[:3].mean(0), rtol=1e-4)


SCALED = OPTIMIZERS | {
    "server": lambda: dbo.optim.ef21_sgdm(RATE, dbo.compressors.identity(), 0.5),
    "cd_adam_plus": lambda: dbo.optim.cd_adam_plus(optax.adam(RATE), None),
}
LONG = np.arange(600)[:, None]


@pytest.mark.parametrize("name", SCALED)
def test_a_loss_scaler_may_halve_through_all_of_float32_but_not_forever(name):
    run, named = on_devices(SCALED[name](), False), np.ones((600, N), bool)

    def with_streaks(*bounds):
        bad = (np.searchsorted(bounds, LONG, "right") % 2 == 1) & (np.arange(N) == 1)
        return run(named, bad, bad), ~bad.any(1)

    path, taken = with_streaks(3, 257, 260, 300)
    np.testing.assert_array_equal(path[:, taken], with_streaks()[0][:, : taken.sum()])
    assert np.isnan(with_streaks(3)[0][0, 300]).all()


@pytest.mark.parametrize("name", [name for name in SCALED if name != "graph"])
def test_a_masked_device_that_undoes_its_step_gives_nan(name):
    run = on_devices(SCALED[name]())
    once, forever = (when & (np.arange(N) == 1) for when in (LONG == 3, LONG >= 3))
    kept = run(~once, once, once & False)
    np.testing.assert_allclose(np.ptp(kept[:, -1], axis=0), 0, atol=1e-9)
    # The guard that follows the exchange of `ef21_sgdm` first takes it for an overflow.
    assert np.isnan(run(~once, once, once)[:, 300 if name == "server" else 4]).all()
    assert np.isfinite(run(~forever, forever, forever)).all()


def test_variates_remove_the_noise_of_sampling_that_the_plain_mean_keeps():
    named = np.random.default_rng(0).random((600, N)).argsort(1) < 2
    never, x = np.zeros_like(named), np.zeros(2)
    plain, plus = (
        jax.jit(trainer(tx))(x, TARGETS, named, never, never[:, 0])[-1]
        for tx in (
            optax.chain(dbo.communicate(CH.server(), **HERE), SGD),
            dbo.optim.cd_adam_plus(SGD, None, **HERE),
        )
    )
    for present in named:
        x = x - RATE * (x - TARGETS[present].mean(0))
    np.testing.assert_allclose(plain, x)
    np.testing.assert_allclose(plus, TARGETS.mean(0), atol=1e-6)
    assert abs(x - TARGETS.mean(0)).max() > 0.1
