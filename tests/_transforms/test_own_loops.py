"""CD-Adam+ and gradient tracking on four devices, in the loops that people write."""

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState

import dbojax as dbo
from dbojax.testing import wire

N, D, RNG = 4, 600, np.random.default_rng(0)
TARGETS, START = RNG.normal(size=(N, D)), RNG.normal(size=D)
RING = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(N)))
GOSSIP = dbo.channels.choco(RING, dbo.compressors.blockwise(4), 0.5, momentum=0.3)
DEVICES, ROWS = jax.devices()[:N], jax.P("nodes")


def transform(graph, **place):
    adam = optax.adam(0.1, eps=0.1)  # steps of equal size would tie in a compressor
    if graph:
        return dbo.communicate(dbo.strategies.gradient_tracking(GOSSIP, adam), **place)
    return dbo.optim.cd_adam_plus(adam, nodes=N, **place)


def loss(w, target):
    return jnp.sum((jax.tree.leaves(w)[0] - target) ** 2) / 2


def each(graph):
    return jax.vmap(jax.grad(loss), (0 if graph else None, 0))


def trained(step, carry, targets):
    """Return the carry after four steps, and the bytes of the step's collectives."""
    for _ in range(4):
        carry = jax.block_until_ready(step(carry, targets))
    return carry, sum(wire(step.lower(carry, targets).compile()).values())


def with_train_state(graph, w, targets, **place):
    state = TrainState.create(
        apply_fn=None, params={"w": w}, tx=transform(graph, **place)
    )

    @jax.jit
    def step(state, targets):
        return state.apply_gradients(grads=each(graph)(state.params, targets))

    state, sent = trained(step, state, targets)
    return state.params["w"], sent


def with_nnx(graph, w, targets, **place):
    model = nnx.Dict(w=nnx.Param(w))
    optimizer = nnx.Optimizer(model, transform(graph, **place), wrt=nnx.Param)
    structure, carry = nnx.split((model, optimizer))

    @jax.jit
    def step(carry, targets):
        model, optimizer = nnx.merge(structure, carry)
        optimizer.update(model, each(graph)(nnx.state(model, nnx.Param), targets))
        return nnx.state((model, optimizer))

    carry, sent = trained(step, carry, targets)
    return nnx.merge(structure, carry)[0].w[...], sent


class Model(eqx.Module):
    w: jax.Array
    activation: object = jax.nn.relu


def with_equinox(graph, w, targets, **place):
    tx, (arrays, static) = (
        transform(graph, **place),
        eqx.partition(Model(w), eqx.is_array),
    )

    @jax.jit
    def step(carry, targets):
        model, gradients = eqx.combine(carry[0], static), each(graph)(carry[0], targets)
        updates, state = tx.update(gradients, carry[1], model)
        return eqx.filter(eqx.apply_updates(model, updates), eqx.is_array), state

    (model, _), sent = trained(step, (arrays, tx.init(arrays)), targets)
    return model.w, sent


def at_worker(tx):
    def step(carry, target):
        w, state = carry
        updates, state = tx.update(jax.grad(loss)(w, target), state, w)
        return optax.apply_updates(w, updates), state

    return step


def with_shard_map(graph, w, targets, mesh):
    tx = transform(graph, mesh=mesh)
    state, specs = tx.init(w), (ROWS if graph else jax.P(), dbo.optim.specs(tx, w))

    def step(carry, targets):
        w, state = carry
        w, state = at_worker(tx)((w[0] if graph else w, state), targets[0])
        return w[None] if graph else w, state

    step = jax.shard_map(
        step, mesh=mesh, in_specs=(specs, ROWS), out_specs=specs, check_vma=False
    )
    (w, _), sent = trained(jax.jit(step), (w, state), targets)
    return w, sent


def with_pmap(graph):
    tx = transform(graph)
    start = jax.pmap(lambda w: (w, tx.init(w)), "nodes", devices=DEVICES)
    step = jax.pmap(at_worker(tx), "nodes", devices=DEVICES)
    (w, _), sent = trained(step, start(np.tile(START, (N, 1))), TARGETS)
    return w if graph else w[0], sent


@pytest.mark.slow
@pytest.mark.parametrize(("graph", "kind"), [(True, "Explicit"), (False, "Auto")])
def test_they_equal_one_device_and_send_only_payloads(graph, kind):
    start = np.tile(START, (N, 1)) if graph else START
    types = (jax.sharding.AxisType[kind],)
    mesh = jax.make_mesh((N,), ("nodes",), types, devices=DEVICES)
    w = jax.device_put(start, jax.NamedSharding(mesh, ROWS if graph else jax.P()))
    targets = jax.device_put(TARGETS, jax.NamedSharding(mesh, ROWS))
    traffic = optax.tree.get(jax.eval_shape(transform(graph).init, start), "traffic")
    # Without a server of their own, the devices all-gather the workers' messages.
    payloads = traffic.total if graph else N * (N - 1) * traffic.message
    assert traffic.message < START.nbytes / 5

    def check(loop, found, others=0):
        wanted, _ = loop(graph, jnp.asarray(start), TARGETS, axis_name=None)
        np.testing.assert_allclose(found[0], wanted, atol=1e-7)
        assert found[1] == payloads + others

    def plain(graph, w, targets, **place):
        tx = transform(graph, **place)

        @jax.jit
        def step(carry, targets):
            updates, state = tx.update(each(graph)(carry[0], targets), *carry[::-1])
            return carry[0] + updates, state

        return trained(step, (w, tx.init(w)), targets)[0][0], 0

    for loop in with_train_state, with_nnx, with_equinox:
        with jax.set_mesh(mesh):
            found = loop(graph, w, targets, mesh=mesh)
        check(loop, found)
    with jax.set_mesh(mesh):
        found = with_shard_map(graph, w, targets, mesh)
    flag = 2 * (N - 1) * 4  # an all-reduce tells whether the step is void
    check(plain, found, flag)
    check(plain, with_shard_map(graph, w, targets, mesh), flag)
    if kind == "Explicit":  # `pmap` has no mesh, so once is enough
        # Another flag finds copies. `wire` also counts the branch that restarts gossip.
        restart = 2 * 2 * N * START.nbytes if graph else 0
        check(plain, with_pmap(graph), 2 * flag + restart)


@pytest.mark.slow
def test_a_new_state_continues_from_the_checkpoint_of_one_device():
    tx = dbo.optim.cd_adam_plus(optax.sgd(0.1))
    start = jax.pmap(lambda w: (w, tx.init(w)), "nodes", devices=DEVICES)
    step = jax.pmap(at_worker(tx), "nodes", devices=DEVICES)

    def continued(carry, steps):
        for _ in range(steps):
            carry = jax.block_until_ready(step(carry, TARGETS))
        return jax.device_get(carry)

    whole = continued(start(np.tile(START, (N, 1))), 20)
    first = jax.tree.map(lambda a: np.stack([a[0]] * N), whole)
    copied, renewed = (
        abs(continued(carry, 300)[0][0] - TARGETS.mean(0)).max()
        for carry in (first, start(first[0]))
    )
    assert max(copied, renewed) < 1e-4


def test_a_state_from_outside_pmap_is_refused_with_advice():
    w = jnp.ones(8)
    for nodes in 2, 1:  # all workers, or those of one device
        tx = dbo.communicate(dbo.channels.ef21(dbo.compressors.top_k(2)), nodes=nodes)
        twice = dbo.replicate((w, tx.init(w), w), 2)
        with pytest.raises(ValueError, match=r"With `jax.pmap`, call `init` inside it"):
            jax.pmap(tx.update, "nodes").lower(*twice)


def test_a_node_axis_at_one_device_is_refused_with_advice():
    tx = transform(graph=True)
    step = jax.pmap(lambda w: tx.update(w, tx.init(w), w[None]), "nodes")
    with pytest.raises(ValueError, match="pass both without the node axis"):
        step.lower(TARGETS)


@pytest.mark.parametrize("kind", ["Explicit", "Auto"])
def test_moments_are_sharded_like_the_parameters(kind):
    mesh = jax.make_mesh((4, 2), ("nodes", "model"), (jax.sharding.AxisType[kind],) * 2)
    w = {"w": jax.device_put(jnp.ones((8, 4)), jax.NamedSharding(mesh, jax.P("model")))}
    assert dbo.optim.scale_by_amsgrad().init(w).mu["w"].sharding == w["w"].sharding
    if kind == "Explicit":
        state = transform(graph=False).init(w)
        assert optax.tree.get(state, "mu")["w"].sharding.spec == jax.P("model", None)
        memory = optax.tree.get(state, "workers")["w"]
        assert memory.sharding.spec == jax.P("nodes", "model", None)


@pytest.mark.parametrize("make", [dbo.algorithms.fg2u, dbo.algorithms.fg2u_plus])
def test_a_rate_can_be_set_in_the_state_of_a_method(make, key):
    problem = dbo.Problem(
        lambda x, y, b: jnp.sum((y - b) ** 2), lambda x, y, b: jnp.sum((y - x) ** 2)
    )
    by_hand, x = optax.inject_hyperparams(optax.sgd)(0.1), jnp.zeros((2, 3))
    method = make(problem, upper_step=by_hand, lower_step=0.1)
    state = optax.tree.set(method.init(x, x), learning_rate=0.0)
    assert not jax.jit(method.step)(key, state, jnp.ones(2))[0].x.any()
