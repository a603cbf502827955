"""A wrapped part keeps its meaning, or the refusal names it."""

import functools

import chex
import jax
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax import strategies as S
from dbojax._strategies.parts import projection_of
from dbojax.algorithms import Phase, compose
from tests.helpers.pairings import GOAL, PROBLEM, RING, N, composed

SERVER, SGD, V = dbo.channels.server(), optax.sgd(0.05), 0 * GOAL
SHARED = S.allreduce(SERVER, SGD)


def wrappers(part):
    def mine(*args, **kwargs):
        return part[1](*args, **kwargs)

    bare = part._replace(**{part._fields[1]: mine})
    return bare, dbo.Traits.of(part).on(bare)


def end(method, steps=8, place=lambda given: given):
    v, data = place((V, GOAL))
    state, _ = dbo.run(method, jax.random.key(0), method.init(v, v), data, steps)
    return jax.device_get(state[:3])


def test_a_wrapper_gets_zeros_for_absent_nodes_on_any_devices():
    def exchange(key, v, state, mask=None):
        mean, rest, traffic = SERVER.exchange(key, *state, mask=mask)
        return mean, (v, rest), traffic

    late = dbo.Channel(lambda v: (v, SERVER.init(v)), exchange, "server")
    method = composed(S.allreduce(late, SGD), participants=2)
    on_mesh = functools.partial(dbo.place, mesh=dbo.mesh(N, devices=jax.devices()[:2]))
    chex.assert_trees_all_close(end(method), end(method, place=on_mesh), atol=1e-12)


@pytest.mark.usefixtures("failing_checks")  # the probe meets the same error
def test_participants_pass_through_keywords_or_the_error_names_the_mask():
    plain, wrapped = (
        composed(s, participants=2) for s in (SHARED, wrappers(SHARED)[1])
    )
    chex.assert_trees_all_close(end(plain), end(wrapped), atol=1e-12)
    with pytest.raises(ValueError, match="keyword `mask`"):
        composed(wrappers(S.gradient_tracking(SERVER, SGD))[0], participants=2)
    deaf = SERVER._replace(
        exchange=lambda key, v, state: SERVER.exchange(key, v, state)
    )
    for channel in (
        deaf,
        dbo.channels.smoothed(deaf, 0.5),
        dbo.channels.relay(RING, deaf),
    ):
        with pytest.raises(ValueError, match=r"participants.* keyword `mask`"):
            end(composed(S.allreduce(channel, SGD), participants=2))


def test_restart_finds_a_tracker_inside_a_wrapper():
    move = S.gradient_tracking(dbo.channels.exact(RING), SGD)

    def of(z, restart=True):
        phases = Phase(move, move), Phase(z=z, times=3, restart=restart)
        return end(compose(PROBLEM, dbo.oracles.soba(PROBLEM), *phases))[2]

    restarted = of(move)
    np.testing.assert_allclose(of(S.moving_average(move, 1.0)), restarted, atol=1e-12)
    assert not np.allclose(of(move, restart=False), restarted, atol=1e-4)


def test_wrappers_keep_the_projection_and_the_replicas():
    bounded = S.projected(SHARED, optax.projections.projection_non_negative)
    for y in bounded._replace(), *wrappers(bounded):
        with pytest.warns(dbo.BiasWarning, match="y is projected"):
            method = composed(SHARED, y, SHARED)
        assert dbo.Traits.of(method).replicas == ("x", "y", "z")
    assert projection_of(SHARED) is None


def test_local_steps_and_real_clients_name_the_wrapper():
    over = [S.allreduce(channel, SGD) for channel in wrappers(SERVER)]
    nested = S.moving_average(wrappers(SHARED)[0], 0.5)
    message = "by `mine`.* directions in an oracle"
    for move in *wrappers(SHARED), *over, nested:
        with pytest.raises(ValueError, match=message):
            composed(move, local_steps=2)
        with pytest.raises(ValueError, match=message):
            dbo.federated.protocol(composed(move), V[0], V[0], clients=N)
    with pytest.raises(ValueError, match="On a graph"):
        composed(
            S.moving_average(S.nids(dbo.channels.exact(RING), SGD), 0.5), local_steps=2
        )


def test_diverging_compressed_gossip_names_gamma():
    gossip = dbo.channels.choco(RING, dbo.compressors.top_k(1), 1.0)
    move = S.moving_average(S.gradient_tracking(gossip, optax.sgd(1e-8)), 0.5)
    with jax.enable_x64(False), pytest.raises(dbo.DivergedError, match="halve `gamma`"):
        end(composed(move), 6000)
    with pytest.raises(dbo.DivergedError) as caught:
        end(composed(S.allreduce(SERVER, optax.sgd(1e30))), 30)
    assert "gamma" not in str(caught.value)


@pytest.mark.slow
def test_a_wrapper_of_local_steps_is_told_their_layout_and_both_remedies_work(key):
    problem = dbo.Problem(*[lambda x, y, rows: ((y - rows) ** 2).mean()] * 2)
    phase = Phase(S.fixed(), SHARED, S.fixed())
    method = compose(problem, dbo.oracles.soba(problem), phase, local_steps=3)
    rows = np.ones((4, 8)) * np.c_[[1000, 1, 1, 1]]  # site 0 measures in grams
    sampler = dbo.data.samplers.minibatches(rows, 4)

    def mean(method, batches=sampler):
        return dbo.run(method, key, start, batches, 60)[0].y[0]

    def plain(key, state, batch):
        batch = jax.tree.map(lambda a: a.at[0].divide(1000), batch)
        return method.step(key, state, batch)

    def aware(key, state, batch):
        inner = batch.inner.at[:, 0].divide(1000)
        return method.step(key, state, dbo.InnerBatches(inner[0], inner))

    start = method.init(np.zeros(4), np.zeros(4))
    for batches in sampler, dbo.from_host(lambda t: rows):
        with pytest.warns(UserWarning, match="axis 0 counts the 3 local") as said:
            assert mean(method._replace(step=aware), batches) == pytest.approx(1)
        assert [each.filename for each in said] == [__file__]
    silent = (
        mean(plain),
        mean(method._replace(step=plain), rows),
        mean(method._replace(step=aware), dbo.data.samplers.fresh_rounds(sampler, 3)),
        mean(method._replace(step=functools.wraps(method.step)(aware))),
    )
    np.testing.assert_allclose(silent, 1, atol=1e-6)
    for step in jax.jit(method.step), functools.partial(method.step, mask=None):
        assert mean(method._replace(step=step)) == pytest.approx(rows.mean())
