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


@pytest.mark.slow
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
