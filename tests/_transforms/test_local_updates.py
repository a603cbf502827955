"""Local steps and short exchanges: numbers from loops, invariants, bytes, bad input."""

import functools
import re

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from flax.training.train_state import TrainState

import dbojax as dbo
from dbojax.testing import wire

N, EVERY, STEPS = 4, 6, 42
SERVER = dbo.channels.server()
INNER = optax.sgd(0.05, momentum=0.9)
NESTEROV = optax.sgd(0.7, momentum=0.9, nesterov=True)
MESH = dbo.mesh(N)


def problem():
    """Curvatures and optima of four quadratics, and a common start."""
    rng = np.random.default_rng(0)
    curvature, optima = rng.uniform(0.5, 2, (N, 16)), 3 * rng.normal(size=(N, 16))
    return curvature, optima, np.tile(rng.normal(size=16), (N, 1))


def train(tx, curvature, optima, start, steps=STEPS):
    """Parameters and state after some steps."""

    def step(carry, _):
        params, state = carry
        gradients = jax.tree.map(lambda p, a, b: a * (p - b), params, curvature, optima)
        updates, state = tx.update(gradients, state, params)
        return (optax.apply_updates(params, updates), state), None

    return jax.lax.scan(step, (start, tx.init(start)), length=steps)[0]


def pairs():
    """0 with 1 and 2 with 3, then 0 with 2 and 1 with 3."""
    mates = [1, 0, 3, 2], [2, 3, 0, 1]
    return dbo.channels.exact(
        dbo.mixing.mixer(*(np.eye(4) / 2 + np.eye(4)[m] / 2 for m in mates))
    )


def sparse(**settings):
    return dbo.channels.ef14(dbo.compressors.top_k(4), decay=0.95, **settings)


# Outer optimiser, channel, settings; sum and norm of the parameters after 42 steps, as
# NumPy loops over the workers gave them.
GOLDEN = {
    "diloco": (NESTEROV, SERVER, {}, 11.675189183, 15.896301248),
    "delayed": (
        NESTEROV,
        SERVER,
        {"delay": 2, "keep": 0.5},
        14.244015745,
        23.403944483,
    ),
    "sparse": (optax.sgd(1.0), sparse(), {}, 4.901847537, 22.114558580),
    "per_sender": (
        optax.sgd(1.0),
        sparse(per_sender=True),
        {},
        26.267698285,
        93.494391861,
    ),
    "pairs": (optax.sgd(0.7, momentum=0.5), pairs(), {}, 18.288740566, 12.084145144),
}


def golden(**place):
    """One optimiser for each line of the table."""
    return {
        name: dbo.optim.local_updates(INNER, outer, channel, EVERY, **settings, **place)
        for name, (outer, channel, settings, *_) in GOLDEN.items()
    }


def train_all(*problem, **place):
    return {name: train(tx, *problem)[0] for name, tx in golden(**place).items()}


def test_methods_give_the_numbers_of_the_loops_wherever_the_workers_are():
    here = jax.device_get(jax.jit(train_all)(*problem()))
    for name, params in here.items():
        found = params.sum(), np.linalg.norm(params)
        np.testing.assert_allclose(found, GOLDEN[name][3:], 0, 1e-6, err_msg=name)

    placed = dbo.place(problem(), MESH)
    spread = jax.jit(functools.partial(train_all, mesh=MESH))(*placed)
    chex.assert_trees_all_close(jax.device_get(spread), here, rtol=1e-12)

    @jax.jit
    @functools.partial(
        jax.shard_map,
        mesh=MESH,
        in_specs=jax.P("nodes"),
        out_specs=jax.P("nodes"),
        check_vma=False,
    )
    def apart(*problem):
        found = train_all(*jax.tree.map(lambda a: a[0], problem))
        return jax.tree.map(lambda a: a[None], found)

    chex.assert_trees_all_close(jax.device_get(apart(*placed)), here, rtol=1e-12)


def loop(curvature, optima, start, turn, steps=STEPS, delay=0):
    """Local SGD of rate 0.05, and averages of the workers in step ``turn`` of six."""
    theta, anchor = start.copy(), start.mean(0)
    for t in range(1, steps + 1):
        theta = theta - 0.05 * curvature * (theta - optima)
        if t % EVERY == turn:
            anchor = theta.mean(0)
        if t > delay and (t - delay) % EVERY == turn:
            theta = np.tile(anchor, (N, 1))
    return theta


def test_fragments_take_turns():
    """Leaves that do not depend on each other are trained as if each were alone."""
    cut = functools.partial(np.split, indices_or_sections=[5, 6], axis=1)
    leaves = [cut(part) for part in problem()]
    settings = {"count": {"fragments": 3}, "tree": {"fragments": [2, 0, 0], "delay": 1}}

    @jax.jit
    def run(*leaves):
        return {
            name: train(
                dbo.optim.local_updates(
                    optax.sgd(0.05), optax.sgd(1.0), SERVER, EVERY, **options
                ),
                *leaves,
            )
            for name, options in settings.items()
        }

    found = run(*leaves)
    # Fragments 0, 1 and 2 are sent in steps 2, 4 and 0 of six.
    for name, turns, delay in (("count", (2, 4, 0), 0), ("tree", (0, 2, 2), 1)):
        params, state = found[name]
        for i, turn in enumerate(turns):
            wanted = loop(*(part[i] for part in leaves), turn, delay=delay)
            np.testing.assert_allclose(params[i], wanted, rtol=1e-12)
        assert state.traffic.message == 16 * 8
        assert state.traffic.rounds == 2 * len(set(turns))


def test_one_step_between_exchanges_and_one_worker():
    """The mean of one step of each worker; and Lookahead with momentum."""
    inner, (a, b, start) = optax.adam(0.1), map(jnp.asarray, problem())
    averaging = dbo.optim.local_updates(inner, optax.sgd(1.0), SERVER, every=1)
    alone = dbo.optim.local_updates(inner, NESTEROV, SERVER, every=3)

    @jax.jit
    def run(a, b, start):
        x, states = start[0], [inner.init(start[0])] * N
        for _ in range(4):
            steps = [inner.update(a[i] * (x - b[i]), states[i]) for i in range(N)]
            x, states = x + sum(u for u, _ in steps) / N, [state for _, state in steps]
        theta = anchor = start[0]
        state, outer = inner.init(theta), NESTEROV.init(theta)
        for t in range(1, 10):
            step, state = inner.update(a[0] * (theta - b[0]), state)
            theta = theta + step
            if t % 3 == 0:
                step, outer = NESTEROV.update(anchor - theta, outer)
                theta = anchor = anchor + step
        return {
            "mean": (train(averaging, a, b, start, 4)[0], x[None].repeat(N, 0)),
            "alone": (train(alone, a[:1], b[:1], start[:1], 9)[0], theta[None]),
        }

    for name, (found, wanted) in run(a, b, start).items():
        np.testing.assert_allclose(found, wanted, rtol=1e-12, err_msg=name)


MESSAGE = 4 * 8 + 4  # four of 16 entries in float64, and their positions
SENT = {
    "diloco": {"all-reduce": 2 * (N - 1) * (16 + 1) * 8},  # and the number of workers
    "delayed": {"all-reduce": 2 * (N - 1) * (16 + 1) * 8},
    "sparse": {"all-gather": N * (N - 1) * MESSAGE},
    "per_sender": {"all-gather": N * (N - 1) * MESSAGE},
    "pairs": {"collective-permute": N * 16 * 8},
}


@pytest.mark.slow
def test_two_programs_of_which_one_sends_nothing():
    """The caller decides when to exchange, with the result of the counter."""
    a, b, start = dbo.place(problem(), MESH)
    every = golden(mesh=MESH)

    @functools.partial(jax.jit, static_argnames="sync")
    def step(carry, sync):
        found = {}
        for name, tx in every.items():
            params, state = carry[name]
            options = {} if name == "counted" else {"sync": sync}
            updates, state = tx.update(a * (params - b), state, params, **options)
            found[name] = optax.apply_updates(params, updates), state
        return found

    carry = jax.jit(lambda p: {k: (p, tx.init(p)) for k, tx in every.items()})(start)
    placed = carry["sparse"][1].skipped.sharding
    assert wire(step.lower(carry, sync=False).compile()) == {}
    together = {}
    for sent in SENT.values():
        for kind, size in sent.items():
            together[kind] = together.get(kind, 0) + size
    assert wire(step.lower(carry, sync=True).compile()) == together
    for t in range(1, STEPS + 1):
        carry = step(carry, sync=t % EVERY == 0)
    # Otherwise the second step would compile again.
    assert carry["sparse"][1].skipped.sharding == placed
    for name, (params, state) in jax.device_get(carry).items():
        found = params.sum(), np.linalg.norm(params)
        np.testing.assert_allclose(found, GOLDEN[name][3:], 0, 1e-6, err_msg=name)
        assert state.traffic.message == (
            MESSAGE if "sp" in name or "per" in name else 128
        )


def test_workers_that_are_missing_or_not_finite():
    inner, average = optax.sgd(0.5, momentum=0.9), optax.sgd(1.0)
    server = dbo.optim.local_updates(inner, average, SERVER, every=9)
    gossip = dbo.optim.local_updates(inner, average, pairs(), every=9)
    mask = dbo.Participation(jnp.array([True, False, True, False]), 2)

    @jax.jit
    def run(start, gradients, moved):
        first = server.update(gradients, server.init(start), start, sync=False)
        last = server.update(0 * start, first[1], moved, sync=True, mask=mask)
        mixed, _ = gossip.update(0 * start, gossip.init(start), moved, sync=True)
        return first, (moved + last[0], last[1].anchor), moved + mixed

    ones = jnp.ones((N, 2)).at[1, 0].set(jnp.nan)
    lost = jnp.arange(8.0).reshape(N, 2).at[1].set(jnp.inf)
    (updates, state), (params, anchor), mixed = run(jnp.zeros((N, 2)), ones, lost)
    assert updates.tolist() == [[-0.5] * 2, [0, 0], [-0.5] * 2, [-0.5] * 2]
    assert state.inner[0].trace[:, 0].tolist() == [1, 0, 1, 1]
    assert state.skipped.tolist() == [0, 1, 0, 0]
    # The next step moves by -0.45. Workers 0 and 2 are left.
    np.testing.assert_allclose(anchor, [2 - 0.45, 3 - 0.45])
    np.testing.assert_allclose(params[np.array([0, 2, 3])], anchor[None].repeat(3, 0))
    assert not np.isfinite(mixed[0]).any()  # the partner of worker 1
    np.testing.assert_allclose(mixed[2], [5, 6])


def test_a_worker_without_samples_has_no_weight():
    outer = optax.sgd(1.0)
    tx = dbo.optim.local_updates(
        outer, outer, SERVER, every=1, nodes=3, samples=[3, 0, 1], axis_name=None
    )

    @jax.jit
    def anchor(mask):
        start, moves = jnp.zeros(3), jnp.array([2.0, 99.0, 10.0])
        some = dbo.Participation(mask, 1)
        return tx.update(-moves, tx.init(start), start, mask=some)[1].anchor

    assert anchor(jnp.array([True, True, True])) == pytest.approx(4)
    assert anchor(jnp.array([False, True, False])) == 0


def test_workers_count_by_their_samples():
    """The anchor is the weighted mean of those that take part, on any devices."""
    samples, moved = np.array([90.0, 10.0, 50.0, 50.0]), jnp.arange(8.0).reshape(N, 2)
    mask = dbo.Participation(jnp.array([True, True, False, True]), 3)

    def anchors(channel, **place):
        tx = dbo.optim.local_updates(
            INNER, optax.sgd(1.0), channel, every=9, nodes=N, samples=samples, **place
        )

        def run(start, moved):
            _, state = tx.update(0 * start, tx.init(start), start, sync=False)
            ends = [
                tx.update(0 * start, state, moved, sync=True, mask=some)[1]
                for some in (None, mask)
            ]
            return [end.anchor for end in ends], state.traffic

        arguments = jnp.zeros((N, 2)), moved
        return jax.jit(run)(*(dbo.place(arguments, MESH) if place else arguments))

    def wanted(rows):
        return samples[rows] @ np.asarray(moved)[rows] / samples[rows].sum()

    for place in ({}, {"mesh": MESH}):
        (every, some), traffic = anchors(SERVER, **place)
        np.testing.assert_allclose(every, wanted([0, 1, 2, 3]), rtol=1e-12)
        np.testing.assert_allclose(some, wanted([0, 1, 3]), rtol=1e-12)
        assert traffic.message == 2 * 8 + 8
    (every, _), _ = anchors(dbo.channels.ef14(dbo.compressors.top_k(2)))
    np.testing.assert_allclose(every, wanted([0, 1, 2, 3]), rtol=1e-12)


def scored(params, target):
    return jnp.sum((params - target) ** 2) + jnp.sum(jnp.cos(3 * params))


def scored_first(target, params):
    """The same for `functools.partial`."""
    return scored(params, target)


def slope(target, params, step):
    del step
    return jax.grad(scored)(params, target)


def by_value(value, gradient, target):
    del gradient, target
    return {"value": value}


def by_search(value, gradient, target):
    return {
        "value": value,
        "grad": gradient,
        "value_fn": scored,
        "target": target,
    }


def with_function(name, function):
    """Extra arguments with the worker's own function."""
    return lambda value, gradient, target: {
        name: jax.tree_util.Partial(function, target)
    }


# Optimisers of optax that take extra arguments, and these arguments.
EXTRA = {
    "polyak": (optax.polyak_sgd(), by_value),
    "plateau": (
        optax.chain(optax.sgd(0.1), optax.contrib.reduce_on_plateau(patience=1)),
        by_value,
    ),
    "momo": (optax.contrib.momo(0.1), by_value),
    "momo_adam": (optax.contrib.momo_adam(0.1), by_value),
    "mechanize": (optax.contrib.mechanize(optax.polyak_sgd()), by_value),
    "schedule_free": (optax.contrib.schedule_free(optax.polyak_sgd(), 0.1), by_value),
    "condition": (
        optax.conditionally_transform(
            optax.sgd(0.1),
            lambda step, value: value > 9,
            forward_extra_args=True,
        ),
        by_value,
    ),
    "backtracking": (
        optax.chain(optax.sgd(1.0), optax.scale_by_backtracking_linesearch(5)),
        by_search,
    ),
    "lbfgs": (
        optax.lbfgs(memory_size=1, linesearch=optax.scale_by_zoom_linesearch(3)),
        by_search,
    ),
    "sophia": (optax.contrib.sophia(0.1), with_function("obj_fn", scored_first)),
    "sam": (
        optax.contrib.sam(
            optax.sgd(0.1),
            optax.chain(optax.contrib.normalize(), optax.sgd(0.1)),
            opaque_mode=True,
        ),
        with_function("grad_fn", slope),
    ),
}


@pytest.mark.slow
def test_extra_arguments_are_those_of_each_worker(failing_checks, caplog):
    """As in optax alone; there are as many parameters as workers."""
    starts, targets = np.random.default_rng(1).normal(size=(2, N, N))

    def descend(tx, extra, compute, params, target, **options):
        def step(carry, _):
            params, state = carry
            value, gradient = compute(params, target)
            given = extra(value, gradient, target) | options
            updates, state = tx.update(gradient, state, params, **given)
            return (optax.apply_updates(params, updates), state), None

        return jax.lax.scan(step, (params, tx.init(params)), length=3)[0][0]

    one = jax.value_and_grad(scored)

    @jax.jit
    def run(starts, targets):
        found = {}
        for name, (tx, extra) in EXTRA.items():
            alone = functools.partial(descend, tx, extra, one)
            local = dbo.optim.local_updates(tx, optax.sgd(1.0), SERVER, every=9)
            both = functools.partial(descend, extra=extra, compute=jax.vmap(one))
            found[name] = (
                jax.lax.map(lambda pair, alone=alone: alone(*pair), (starts, targets)),
                both(local, params=starts, target=targets, sync=False),
                both(dbo.per_node(tx), params=starts, target=targets),
            )
        return found

    for name, (alone, *ours) in run(starts, targets).items():
        assert np.abs(alone - starts).max() > 1e-7, name
        for params in ours:
            np.testing.assert_allclose(params, alone, 0, 1e-12, err_msg=name)
    # A probe has no extra arguments, and may fail for that reason alone.
    errors = [r.exc_info[1] for r in caplog.records if r.name == "dbojax.checks"]
    assert errors
    for error in errors:
        assert re.search("missing .* 'value'|_fn must be provided", str(error))


def test_one_value_for_all_workers_and_values_on_devices():
    a, b, start = dbo.place(problem(), MESH)
    gradients, losses = a * (start - b), dbo.place(jnp.arange(1.0, N + 1), MESH)
    inner = optax.polyak_sgd(max_learning_rate=9.0)

    @jax.jit
    def run(gradients, start, losses):
        found = []
        for mesh in (None, MESH):
            tx = dbo.optim.local_updates(inner, NESTEROV, SERVER, every=9, mesh=mesh)
            for value in (losses, losses[2], 3.0):
                updates, _ = tx.update(gradients, tx.init(start), start, value=value)
                found.append(updates)
        return found

    per_worker, shared, number, *spread = run(gradients, start, losses)
    step = gradients / jnp.sum(gradients**2, 1, keepdims=True)
    np.testing.assert_allclose(per_worker, -losses[:, None] * step, rtol=1e-12)
    np.testing.assert_allclose(shared, -3 * step, rtol=1e-12)
    np.testing.assert_allclose(number, shared, rtol=1e-12)
    chex.assert_trees_all_close(spread, [per_worker, shared, number], rtol=1e-12)
    tx = dbo.per_node(inner)
    with pytest.raises(ValueError, match=r"one loss per worker, \(4,\), .*got \(3,\)"):
        tx.update(gradients, tx.init(start), start, value=jnp.ones(3))


def test_learning_rates_are_set_by_hand():
    """Halved after each exchange, as by a schedule; for all workers, or for each."""
    a, b, start = problem()

    def rate(count):
        return 0.2 * 0.5 ** (count // EVERY)

    def local(inner):
        return dbo.optim.local_updates(inner, optax.sgd(1.0), SERVER, EVERY)

    by_hand = optax.inject_hyperparams(optax.sgd)(0.2)
    cases = {
        "schedule": (local(optax.sgd(rate)), lambda state, _: state),
        "one": (local(by_hand), lambda s, r: optax.tree.set(s, learning_rate=r)),
        "each": (
            local(by_hand),
            lambda s, r: optax.tree.set(s, learning_rate=jnp.full(N, r)),
        ),
    }
    found = {}
    for name, (tx, change) in cases.items():
        params, state, update = jnp.asarray(start), tx.init(start), jax.jit(tx.update)
        for step in range(3 * EVERY):
            if step % EVERY == 0:
                state = change(state, rate(step))
            updates, state = update(a * (params - b), state, params)
            params = optax.apply_updates(params, updates)
        found[name] = state.anchor
    anchor = start[0]
    for step in range(0, 3 * EVERY, EVERY):
        shrink = (1 - rate(step) * a) ** EVERY
        anchor = (b + shrink * (anchor - b)).mean(0)
    for name, params in found.items():
        np.testing.assert_allclose(params, anchor, rtol=1e-12, err_msg=name)
    fewer = optax.tree.set(local(by_hand).init(start), learning_rate=0.5)
    _, fewer = dbo.optim.resize(fewer, jnp.asarray(start), 2)
    assert optax.tree.get(fewer, "learning_rate").tolist() == [0.5, 0.5]
    tx = dbo.per_node(by_hand)
    state = optax.tree.set(tx.init(start), learning_rate=0.5)
    updates, _ = tx.update(jnp.asarray(a), state)
    np.testing.assert_array_equal(updates, -0.5 * a)


def test_workers_draw_their_own_noise_and_survive_an_overflow():
    inner = optax.chain(optax.add_noise(1.0, 0.0, 0), optax.adam(0.1))
    tx = dbo.optim.local_updates(inner, optax.sgd(1.0), SERVER, every=9)
    start = jnp.zeros((N, 2), jnp.float32)
    gradients = start.at[1].set(1e25)  # its square is infinite

    @jax.jit
    def run(start):
        first = tx.update(start, tx.init(start), start)
        return first[1].inner[1][0].mu, tx.update(gradients, first[1], start)

    noise, (updates, state) = run(start)
    assert len(np.unique(noise)) == noise.size
    assert state.skipped.tolist() == [0, 1, 0, 0]
    assert np.isfinite(state.inner[1][0].nu).all()
    assert np.isfinite(updates).all()


def test_idle_workers_do_not_move_an_anchor_that_they_hold_rounded():
    tx = dbo.optim.local_updates(optax.sgd(0.0), optax.sgd(1.0), SERVER, every=1)
    anchor = jnp.asarray(np.random.default_rng(0).normal(size=999), jnp.float32)
    params = dbo.replicate(anchor.astype(jnp.bfloat16), N)

    @jax.jit
    def run(params, anchor):
        before = state = tx.init(params)._replace(anchor=anchor)
        for _ in range(3):
            updates, state = tx.update(params, state, params)
            params = optax.apply_updates(params, updates)
        return params, before, state

    found, before, state = run(params, anchor)
    np.testing.assert_array_equal(state.anchor, anchor)
    np.testing.assert_array_equal(found, params)
    chex.assert_trees_all_equal_shapes_and_dtypes(before, state)


def test_several_batches_a_step_and_frozen_parts():
    """Batches are averaged inside; around, the result is the same."""
    a, b, start = map(jnp.asarray, problem())
    inside = optax.MultiSteps(INNER, 2).gradient_transformation()
    inside = dbo.optim.local_updates(inside, NESTEROV, SERVER, every=6)
    around = dbo.optim.local_updates(INNER, NESTEROV, SERVER, every=3)
    around = optax.MultiSteps(around, 2).gradient_transformation()
    groups = {"train": inside, "keep": optax.set_to_zero()}
    part = optax.partition(groups, {"a": "train", "b": "keep"})

    @jax.jit
    def run(*problem):
        both = jax.tree.map(lambda leaf: {"a": leaf, "b": leaf}, problem)
        return *(train(tx, *problem, 12)[0] for tx in (inside, around)), train(
            part, *both, 12
        )

    first, second, (params, state) = run(a, b, start)
    np.testing.assert_allclose(first, second, rtol=1e-12)
    np.testing.assert_allclose(params["a"], first, rtol=1e-12)
    np.testing.assert_array_equal(params["b"], start)
    assert optax.tree.get(state, "traffic").message == 16 * 8


def test_memory():
    """State and temporaries, in copies of the parameters of all workers."""
    params = {"a": jnp.ones((8, 128, 128)), "b": jnp.ones((8, 128, 64))}
    copy, adamw = sum(leaf.nbytes for leaf in params.values()), optax.adamw(1e-3)
    message = dbo.compressors.chunked_top_k(1 / 64, chunk=4096)
    methods = {
        "alone": (dbo.per_node(adamw), 2),
        "diloco": (dbo.optim.local_updates(adamw, NESTEROV, SERVER, 9), 2 + 2 / 8),
        "sparse": (
            dbo.optim.local_updates(
                adamw, optax.sgd(1.0), dbo.channels.ef14(message), 9
            ),
            2 + 1 / 8 + 1,
        ),
    }
    used = {}
    for name, (tx, kept) in methods.items():
        options = {} if name == "alone" else {"sync": False}

        def step(gradients, state, params, tx=tx, options=options):
            updates, state = tx.update(gradients, state, params, **options)
            return optax.apply_updates(params, updates), state

        state = jax.eval_shape(tx.init, params)
        size = sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(state))
        assert size / copy == pytest.approx(kept, abs=0.001)
        program = jax.jit(step).lower(params, state, params).compile()
        used[name] = program.memory_analysis().temp_size_in_bytes / copy
    assert max(used.values()) <= used["alone"] + 0.6, used


@pytest.mark.slow
def test_flax_saves_and_another_number_of_workers(tmp_path):
    """A run that is restored with other workers ends as one that never changed."""
    target, key = jnp.linspace(-1.0, 1.0, 6), jax.random.key(0)
    settings = {"every": 5, "nodes": 8}
    tx = dbo.optim.local_updates(optax.adam(0.05), optax.sgd(1.0), sparse(), **settings)

    def loss(params, key):
        x = jax.random.normal(key, (32, 6))
        noise = jax.random.normal(jax.random.fold_in(key, 1), (32,))
        return jnp.mean((x @ (params["w"] - target) + noise) ** 2)

    @jax.jit
    def train(state):  # for 50 steps
        def step(state, _):
            keys = jax.random.fold_in(key, state.step), len(state.params["w"])
            gradients = jax.vmap(jax.grad(loss))(state.params, jax.random.split(*keys))
            return state.apply_gradients(grads=gradients), None

        return jax.lax.scan(step, state, length=50)[0]

    def resized(state, n):
        params, memory = dbo.optim.resize(state.opt_state, state.params, n)
        return state.replace(params=params, opt_state=memory)

    params = dbo.replicate({"w": jnp.zeros(6)}, 8)
    start = train(TrainState.create(apply_fn=None, params=params, tx=tx))
    with ocp.StandardCheckpointer() as saver:
        saver.save(tmp_path / "state", start)
        saver.wait_until_finished()
        restored = saver.restore(tmp_path / "state", start)
    always = train(start)
    chex.assert_trees_all_equal(train(restored), always)

    fewer = resized(restored, 4)
    assert fewer.opt_state.traffic.total == restored.opt_state.traffic.total / 2
    residual = [s.opt_state.channel[0].workers["w"].mean(0) for s in (fewer, restored)]
    np.testing.assert_allclose(*residual, rtol=1e-12)
    both = train(resized(train(fewer), 8)), train(always)
    test = [
        jax.vmap(loss, (None, 0))(state.opt_state.anchor, jax.random.split(key, 99))
        for state in both
    ]
    np.testing.assert_allclose(test[0].mean(), test[1].mean(), rtol=0.02)


def test_nnx_optimizer():
    """A module whose parameters have the worker axis first."""
    a, b, start = map(jnp.asarray, problem())
    tx = golden()["diloco"]

    class Model(nnx.Module):
        def __init__(self):
            self.w = nnx.Param(start)

    model = Model()
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)

    @nnx.jit
    def step(model, optimizer):
        def loss(model):  # the sum over the workers gives each its own gradient
            return jnp.sum(a * (model.w[...] - b) ** 2) / 2

        optimizer.update(model, nnx.grad(loss)(model))

    for _ in range(STEPS):
        step(model, optimizer)
    np.testing.assert_allclose(model.w[...].sum(), GOLDEN["diloco"][3], 0, 1e-6)


@pytest.mark.parametrize(
    ("message", "settings"),
    [
        ("needs 0 <= delay < every, got delay=12, every=10", {"delay": 12}),
        ("needs 0 <= keep < 1, got keep=1.0", {"keep": 1.0}),
        ("fragments .* got fragments=11, every=10", {"fragments": 11}),
        ("fragments .* got fragments=0", {"fragments": 0}),
        ("`every` must be a positive integer .* got 0", {"every": 0}),
        ("needs symmetric weights", {"channel": "directed"}),
        ("one number >= 0 per worker", {"samples": [3, -1]}),
        ("not all 0", {"samples": [0, 0]}),
        ("with a server take `samples`", {"samples": [3, 1], "channel": pairs()}),
    ],
)
def test_settings_are_checked(message, settings):
    settings = {"channel": SERVER, "every": 10} | settings
    if settings["channel"] == "directed":
        w = dbo.topology.one_peer_exponential(8)[0]
        settings["channel"] = dbo.channels.exact(dbo.mixing.mixer(w))
    with pytest.raises(ValueError, match=message):
        dbo.optim.local_updates(INNER, NESTEROV, **settings)


def test_calls_are_checked():
    tx, w = golden()["diloco"], jnp.ones((8, 64, 64))
    copies = r"one copy of the parameters per worker, \({}, \.\.\.\)"
    with pytest.raises(ValueError, match=copies.format("n")):
        tx.init({"w": jnp.ones((64, 32)), "b": jnp.ones(32)})
    state = jax.eval_shape(tx.init, w)
    match = copies.format(8) + r"; got \(64, 64\)\. Write `dbo.replicate\(params, 8\)`"
    with pytest.raises(ValueError, match=match):
        tx.update(w[0], state, w[0])
    with pytest.raises(ValueError, match=r"tx.update\(gradients, state, params\)"):
        tx.update(w, state)
    with pytest.raises(ValueError, match="rows that differ"):
        tx.init(jnp.eye(64))  # one model, without the worker axis
    with pytest.raises(ValueError, match="rows may be those of one model"):
        tx.init(jnp.zeros((64, 10)))
    one = dbo.optim.local_updates(INNER, NESTEROV, SERVER, 6, nodes=8)
    with pytest.raises(ValueError, match=copies.format(8)):
        one.init(jnp.zeros((64, 10)))
    between = tx.init(w)._replace(step=jnp.int32(7), sent=jnp.int32([5, 7]))
    with pytest.raises(ValueError, match=r"would lose the steps .* 5 to 7"):
        dbo.optim.resize(between, w, 4)
    for sync in (jnp.array(True), 1):
        with pytest.raises(ValueError, match="True, False or a fragment below 1"):
            jax.eval_shape(functools.partial(tx.update, sync=sync), w, state, w)
    over_graph = golden()["pairs"]
    state, params = jax.eval_shape(over_graph.init, w[:4]), w[:4]
    with pytest.raises(ValueError, match="`resize` needs a channel with a server"):
        dbo.optim.resize(state, params, 2)
    present = {"mask": dbo.participation(jax.random.key(0), 4, 2), "sync": True}
    with pytest.raises(ValueError, match="Only channels with a server take a `mask`"):
        over_graph.update(params, over_graph.init(params), params, **present)


def test_short_messages_without_error_feedback_are_warned_of():
    params, C = jnp.ones((2, 100)), dbo.compressors

    def begin(channel):
        tx = dbo.optim.local_updates(optax.sgd(0.1), optax.sgd(1.0), channel, every=5)
        return tx.init(params)

    with pytest.warns(UserWarning, match=r"holds 1.5 % .* Write `dbo.channels.ef14"):
        begin(dbo.channels.server(C.top_k(0.01)))
    begin(dbo.channels.ef14(C.top_k(0.01)))  # warnings are errors here
    begin(dbo.channels.server(C.int8()))


def test_workers_keep_what_they_did_not_send():
    """NumPy loops, with ``keep_unsent`` in place of the memory of the channel."""
    curvature, optima, start = problem()
    tx = dbo.optim.local_updates(
        INNER, optax.sgd(1.0), sparse(), EVERY, keep_unsent=0.9
    )
    params, state = jax.jit(functools.partial(train, tx))(curvature, optima, start)

    own, speed, anchor = start.copy(), np.zeros((N, 16)), start[0]
    for t in range(1, STEPS + 1):
        speed = curvature * (own - optima) + 0.9 * speed
        own = own - 0.05 * speed
        if t % EVERY == 0:
            change = anchor - own
            largest = np.argsort(-abs(change))[:, :4]
            sent = np.zeros_like(change)
            np.put_along_axis(sent, largest, np.take_along_axis(change, largest, 1), 1)
            anchor = anchor - sent.mean(0)
            own = anchor - 0.9 * (change - sent)
    np.testing.assert_allclose(params, own, rtol=1e-9)
    np.testing.assert_allclose(state.anchor, anchor, rtol=1e-9)
    assert not state.channel[0].workers.any()

    spread = jax.jit(functools.partial(train, tx))(*dbo.place(problem(), MESH))
    np.testing.assert_allclose(spread[0], own, rtol=1e-9)
    with pytest.raises(ValueError, match="ef14"):
        dbo.optim.local_updates(INNER, INNER, SERVER, 2, keep_unsent=0.9)


@pytest.mark.parametrize(
    ("channel", "place"),
    [
        (SERVER, {"axis_name": None}),
        (SERVER, {"mesh": MESH}),
        (pairs(), {"mesh": MESH}),
    ],
    ids=["server", "mesh", "graph"],
)
def test_weights_may_be_loaded_after_init(channel, place):
    tx = dbo.optim.local_updates(INNER, NESTEROV, channel, EVERY, nodes=N, **place)
    curvature, optima, loaded = problem()

    @jax.jit
    def end(first):
        early = tx._replace(init=lambda _: tx.init(first))
        return train(early, curvature, optima, loaded)[0]

    np.testing.assert_allclose(end(0 * loaded), end(loaded), rtol=1e-12)

    @jax.jit
    def anchors(loaded):
        state, syncs = tx.init(0 * loaded), (False, True)
        return [tx.update(0 * loaded, state, loaded, sync=s)[1].anchor for s in syncs]

    equal = dbo.replicate(loaded[0], N)
    for anchor in anchors(dbo.place(equal, MESH) if "mesh" in place else equal):
        np.testing.assert_allclose(np.broadcast_to(anchor, equal.shape), equal)
