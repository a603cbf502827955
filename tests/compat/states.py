"""States of all parts after some steps, and the step that comes next.

In a checkout of the release, this writes the states that `test_stored_data.py` reads:

    PYTHONPATH=. python states.py states.zip
"""

import functools
import pickle
import sys
import zipfile

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo

A, C, F, H = dbo.algorithms, dbo.channels, dbo.federated, dbo.hypergradients
M, S, R = dbo.mixing, dbo.strategies, dbo.compressors
O = dbo.oracles  # noqa: E741
N, DX, DY, STEPS = 4, 3, 5, 3
RING = M.mixer(dbo.topology.metropolis(dbo.topology.ring(N)))
TOP = R.top_k(2)
GOALS = np.cos(np.arange(1.0, 1 + N * DY)).reshape(N, DY)


def channels():
    return {
        "exact": C.exact(RING, gamma=0.5),
        "choco": C.choco(RING, TOP, 0.3),
        "choco_links": C.choco_links(M.lossy(RING, 0.2), TOP, 0.3),
        "local": C.local(),
        "server": C.server(R.int8()),
        "chunks": C.server(chunks=True),
        "ef14": C.ef14(TOP, TOP, decay=0.9),
        "ef21": C.ef21(TOP, TOP),
        "diana": C.diana(R.random_k(2), TOP),
        "smoothed": C.smoothed(C.ef21(TOP), 0.3),
        "relay": C.relay(RING, TOP),
    }


def strategies():
    exact, choco, step = C.exact(RING), C.choco(RING, TOP, 0.3), optax.sgd(0.1, 0.5)
    push = M.mixer(dbo.topology.push_weights(dbo.topology.exponential(N)))
    return {
        "allreduce": S.allreduce(C.ef21(TOP), optax.adam(0.1)),
        "diffusion_cta": S.diffusion_cta(choco, step),
        "diffusion_atc": S.diffusion_atc(exact, step),
        "gradient_tracking": S.gradient_tracking(choco, step, exact),
        "gradient_tracking_atc": S.gradient_tracking_atc(exact, step),
        "extra": S.extra(exact, optax.sgd(0.1)),
        "exact_diffusion": S.exact_diffusion(exact, optax.sgd(0.1)),
        "nids": S.nids(exact, optax.sgd(0.1)),
        "gradient_push": S.gradient_push(push, step),
        "moving_average": S.moving_average(S.diffusion_cta(exact, step), 0.3),
        "projected": S.projected(S.diffusion_cta(exact, step), jnp.tanh),
    }


def upper(x, y, goal):
    return jnp.sum((y - goal) ** 2) / 2 + 0.05 * jnp.sum(x**2)


def lower(x, y, goal):
    return jnp.sum((y - goal - x.sum() * jnp.arange(1.0, 1 + DY) / DY) ** 2)


def methods():
    """Methods with all kinds of memories."""
    problem, steps = dbo.Problem(upper, lower), {"upper_step": 0.02, "lower_step": 0.1}
    exact, server = {"channel": C.exact(RING)}, {"channel": C.server()}
    inner = H.descent(problem, optax.sgd(0.1, 0.5), 2)
    sampled = dbo.Problem(*(over_samples(each) for each in problem))
    estimate = O.from_hypergradient(H.cg(problem, inner=inner, warm_start=True))
    clients = F.fleet(F.coordinates(np.ones(DX), np.ones(DY)), [1.0, 1.0, 0.5, 0.5])
    federated = {"channel": F.channel(clients, C.ef21(TOP)), "extracted": False}
    return {
        "c2dfb": A.c2dfb(
            problem,
            lower_channel=C.choco(RING, TOP, 0.3),
            inner_steps=2,
            **exact,
            **steps,
        ),
        "c2dfb, step_rule": A.c2dfb(
            problem, graph=RING, inner_steps=2, step_rule=A.AdaptiveSteps(9), **steps
        ),
        "moreau": A.soba(problem, oracle=O.moreau(problem, 10, 0.5), **server, **steps),
        "source_weighting": A.source_weighting(
            problem, graph=RING, compressor=TOP, **steps
        ),
        "gdsbo": A.gdsbo(problem, smoothness=5.0, terms=2, **exact, **steps),
        "saba": A.saba(sampled, num_upper=1, num_lower=1, **server, **steps),
        "ma_soba": A.ma_soba(problem, **server, **steps),
        "storm": A.soba(problem, oracle=O.storm(estimate, 0.5), **server, **steps),
        "fg2u": A.fg2u(
            problem,
            upper_step=0.02,
            hyper=H.forward_scalars(problem, inner, 2),
            **server,
        ),
        "rafbo": F.rafbo(
            problem, server_steps=(0.9, optax.adam(0.1), 1), **federated, **steps
        ),
    }


def over_samples(objective):
    return lambda x, y, rows: jax.vmap(objective, (None, None, 0))(x, y, rows).mean()


def optimisers():
    """Optimisers, and whether all workers share the parameters."""
    place = {"nodes": N, "axis_name": None}
    return {
        "communicate": (
            optax.chain(dbo.communicate(C.ef21(TOP), **place), optax.adam(0.1)),
            True,
        ),
        "communicate, graph": (
            optax.chain(
                dbo.communicate(C.choco(RING, TOP, 0.3), axis_name=None),
                dbo.per_node(optax.adam(0.1)),
            ),
            False,
        ),
        "local_updates": (
            dbo.optim.local_updates(
                optax.adam(0.1), optax.sgd(0.7, 0.9), C.ef14(TOP), 2, delay=1, **place
            ),
            False,
        ),
        "local_updates, graph": (
            dbo.optim.local_updates(
                optax.sgd(0.1), optax.sgd(1.0), C.exact(RING), 2, fragments=2, **place
            ),
            False,
        ),
        "cd_adam": (dbo.optim.cd_adam(0.1, R.sign(), momentum=0.3, **place), True),
        "one_bit_adam": (dbo.optim.one_bit_adam(0.1, 2, **place), True),
        "low_rank_updates": (dbo.optim.low_rank_updates(1, keep=0.5, **place), True),
        "powersgd": (dbo.optim.powersgd(0.1, 1, momentum=0.5, **place), True),
        "ef_sgd": (dbo.optim.ef_sgd(0.1, TOP, TOP, **place), True),
        "ef21_sgdm": (dbo.optim.ef21_sgdm(0.1, TOP, **place), True),
        "frozen": (
            optax.partition(
                {"a": dbo.optim.ef_sgd(0.1, TOP, **place), "b": dbo.optim.frozen()},
                {"a": "a", "b": "b"},
            ),
            True,
        ),
    }


@functools.cache
def walks():
    """Return for each name a start, and a step `(key, state) -> state`."""
    found = {}
    for name, channel in channels().items():
        found[f"channel {name}"] = sending(channel)
    for name, strategy in strategies().items():
        found[f"strategy {name}"] = moving(strategy)
    for name, method in methods().items():
        found[f"method {name}"] = solving(name, method)
    for name, (optimiser, shared) in optimisers().items():
        found[f"optimiser {name}"] = training(optimiser, shared)
    return found


def sending(channel):
    def step(key, state):
        v, memory = state
        return channel.send(key, v + 0.1 * GOALS, memory)[:2]

    return lambda: (jnp.asarray(GOALS), channel.init(GOALS)), step


def moving(strategy):
    def step(key, state):
        v, memory = state
        return strategy.update(key, v, v - GOALS, memory)[:2]

    start = jnp.zeros((N, DY))
    return lambda: (start, strategy.init(start)), step


def solving(name, method):
    batch = jnp.asarray(GOALS)
    if name == "saba":
        indices, sizes = jnp.zeros((N, 1), int), jnp.ones(N, int)
        batch = dbo.IndexedBatch(indices, batch[:, None], sizes)
        batch = dbo.Batch(batch, batch)
    if name == "source_weighting":
        batch = dbo.InnerBatches(batch, jnp.stack([batch, batch]))
    rows = 1 if name == "rafbo" else N
    x = jnp.ones((rows, N if name == "source_weighting" else DX))

    def step(key, state):
        return method.step(key, state, batch)[0]

    return lambda: method.init(x, jnp.ones((rows, DY))), step


def training(optimiser, shared):
    goals = {"a": GOALS[..., None] * np.ones(2), "b": GOALS}
    params = {"a": jnp.zeros((DY, 2)), "b": jnp.zeros(DY)}
    params = params if shared else dbo.replicate(params, N)

    def slope(params, goals):
        return jax.tree.map(jnp.subtract, params, goals)

    def step(key, state):
        del key
        params, memory = state
        gradients = jax.vmap(slope, (None if shared else 0, 0))(params, goals)
        updates, memory = optimiser.update(gradients, memory, params)
        return optax.apply_updates(params, updates), memory

    return lambda: (params, optimiser.init(params)), step


def history():
    """Return the history of a run whose metrics are recorded in every second step."""

    def step(key, state, batch):
        return state / 2, {"loss": state, "sent": dbo.Traffic(8, 32, 1)}

    score = {"evaluate": lambda state: {"size": abs(state)}}
    return dbo.run(step, jax.random.key(0), 1.0, None, 6, every=3, measure=2, **score)[
        1
    ]


def main(path):
    found = {"history": history()}
    for name, (start, step) in walks().items():
        states = [start()]
        for number in range(STEPS + 1):
            states += [jax.jit(step)(jax.random.key(number), states[-1])]
        found[name] = jax.tree.map(np.asarray, states[-2:])
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as file:
        for name, states in found.items():
            file.writestr(name, pickle.dumps(states))


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    main(sys.argv[1])
