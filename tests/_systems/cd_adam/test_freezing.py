"""A leaf that the optimizer inside CD-Adam+ freezes stays fixed."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._systems.cd_adam.frozen import without_frozen

N, RNG = 4, np.random.default_rng(0)
START = {"body": jnp.ones(20), "head": jnp.ones(30)}
TARGETS = jax.tree.map(lambda a: RNG.normal(size=(N, a.size)), START)
MASK, SGD = {"body": True, "head": False}, optax.sgd(0.2)
FROZEN = optax.chain(
    optax.clip_by_global_norm(100.0), optax.selective_transform(SGD, freeze_mask=MASK)
)


def loss(params, targets):
    return optax.tree.norm(optax.tree.sub(params, targets), squared=True) / 2


def delayed(steps):
    def update(updates, queue, params=None):
        return queue[0], (*queue[1:], updates)

    return optax.GradientTransformation(
        lambda params: (optax.tree.zeros_like(params),) * steps, update
    )


def test_freezing_that_would_add_a_worker_axis_is_refused():
    inner = dbo.optim.cd_adam_plus(SGD, nodes=N, axis_name=None)

    def shape(tx):
        updates, _ = jax.eval_shape(tx.update, TARGETS, tx.init(START), START)
        return updates["body"].shape

    with pytest.raises(ValueError, match=r"dbo\.optim\.frozen"):
        shape(optax.selective_transform(inner, freeze_mask=MASK))
    mean = optax.stateless_with_tree_map(lambda rows, _: rows.mean(0))
    for other in (dbo.optim.frozen(), mean):
        assert shape(optax.partition({False: inner, True: other}, MASK)) == (20,)


def test_only_frozen_leaves_are_found():
    constant = optax.stateless(lambda updates, _: optax.tree.ones_like(updates))
    tied = optax.stateless(lambda u, _: u | {"body": u["head"][:20]})
    summed = optax.stateless_with_tree_map(lambda a, _: jnp.full_like(a, a.sum()))
    freeze, adam = optax.freeze(MASK), optax.adam(optax.linear_schedule(0.0, 1.0, 5))
    for optimizer, moving in (
        (FROZEN, ["head"]),
        (optax.chain(adam, freeze), ["head"]),
        (optax.chain(freeze, adam), ["head"]),
        (optax.chain(freeze, delayed(3)), ["head"]),
        (optax.chain(freeze, optax.clip_by_global_norm(1.0), adam), ["head"]),
        (optax.MultiSteps(FROZEN, 2), ["head"]),
        (tied, ["body", "head"]),
        (optax.chain(adam, tied), ["body", "head"]),
        (optax.chain(optax.clip_by_global_norm(1.0), tied, adam), ["body", "head"]),
        (optax.chain(tied, delayed(3)), ["body", "head"]),
        (optax.chain(summed, adam), ["body", "head"]),
        (FROZEN._replace(update=jax.jit(FROZEN.update)), ["head"]),
        (optax.conditionally_mask(FROZEN, lambda step: step > 3), ["head"]),
        (optax.set_to_zero(), []),
        (adam, ["body", "head"]),  # its first update is zero
        (delayed(3), ["body", "head"]),
        (constant, ["body", "head"]),
        (optax.chain(freeze, optax.adamw(0.1)), ["body", "head"]),  # the body decays
    ):
        steps = jax.jit(lambda s, own=optimizer: without_frozen(own, s))(START)
        assert [name for name in steps if steps[name].any()] == moving


def test_leaves_of_one_number_are_frozen_and_tied_like_others():
    start = {"frozen": jnp.ones(()), "source": jnp.ones(()), "tied": jnp.ones(())}
    optimizer = optax.chain(
        optax.freeze({"frozen": True, "source": False, "tied": False}),
        optax.stateless(lambda u, _: u | {"tied": u["source"]}),
        optax.clip_by_global_norm(1.0),
        optax.adam(optax.linear_schedule(0.0, 1.0, 5)),
    )
    steps = jax.jit(lambda steps: without_frozen(optimizer, steps))(start)
    assert steps == start | {"frozen": 0}


def test_a_tied_leaf_follows_its_source_after_a_warm_up():
    tied = optax.stateless(lambda u, _: u | {"body": u["head"][:20]})
    inner = optax.chain(optax.adam(optax.linear_schedule(0.0, 0.05, 10)), tied)
    params = trained(dbo.optim.cd_adam_plus(inner, nodes=N, axis_name=None))
    np.testing.assert_allclose(params["body"], TARGETS["head"].mean(0)[:20], atol=0.02)


def test_an_optimizer_may_read_its_start_and_any_extra_argument():
    def update(updates, mask, params=None, *, steps):
        return -steps * mask * updates, mask

    pruned = optax.GradientTransformationExtraArgs(
        lambda params: jnp.asarray(np.abs(params) >= np.median(np.abs(params))), update
    )
    exact = [dbo.compressors.identity()] * 2
    tx = dbo.optim.cd_adam_plus(pruned, *exact, nodes=2, axis_name=None)
    w = jnp.arange(4.0)
    updates, _ = jax.jit(tx.update)(jnp.ones((2, 4)), tx.init(w), w, steps=9)
    np.testing.assert_allclose(updates, [0, 0, -9, -9])


@pytest.mark.parametrize("body", [1.0, 0.0])  # only 0 shows a tiny drift
def test_in_a_loop(body):
    start = START | {"body": body * START["body"]}
    params = trained(dbo.optim.cd_adam_plus(FROZEN, nodes=N, axis_name=None), start)
    np.testing.assert_array_equal(params["body"], start["body"])
    np.testing.assert_allclose(params["head"], TARGETS["head"].mean(0), atol=1e-3)


def trained(tx, start=START):
    def step(_, carry):
        params, state = carry
        gradients = jax.vmap(jax.grad(loss), (None, 0))(params, TARGETS)
        updates, state = tx.update(gradients, state, params)
        return optax.apply_updates(params, updates), state

    return jax.lax.fori_loop(0, 300, step, (start, tx.init(start)))[0]


def rounds(protocol, batches, count=3):
    """Return the server's model after some rounds of all clients."""
    server, clients = protocol.init_server(), [protocol.init_client()] * N
    for t in range(count):
        key, answers = jax.random.key(t), {}
        for i, sent in protocol.send(
            key, server, dict.fromkeys(range(N), t > 0)
        ).items():
            own = jax.tree.map(lambda a, i=i: a[i], batches)
            answers[i], clients[i] = protocol.answer(key, t, i, clients[i], sent, own)
        server, _ = protocol.aggregate(key, server, answers)
    return protocol.model(server)


def assert_only_the_head_moved(params):
    chex.assert_trees_all_equal(params["body"], jnp.ones_like(params["body"]))
    assert (params["head"] != 1).all()


def test_on_real_clients():
    protocol = dbo.optim.protocol(dbo.optim.cd_adam_plus(FROZEN, nodes=N), loss, START)
    assert_only_the_head_moved(rounds(protocol, TARGETS))


@pytest.mark.slow
def test_in_a_method_and_on_its_clients(key):
    problem = dbo.Problem(lambda x, y, b: loss(y, b), lambda x, y, b: loss(y, x))
    method = dbo.algorithms.personal(problem, upper_step=dbo.optim.cd_adam_plus(FROZEN))
    state = method.init(*dbo.replicate((START, START), N))
    assert_only_the_head_moved(dbo.run(method, key, state, TARGETS, 5)[0].x)
    protocol = dbo.federated.protocol(method, START, START, clients=N)
    assert_only_the_head_moved(rounds(protocol, TARGETS).x)
