"""The steps in dbojax, and their floors.

The floor of a step is its gradients, and one read and write of each array of its state.
"""

import jax
import optax
from jax.flatten_util import ravel_pytree

import dbojax as dbo
from benchmarks.performance.floors import work as w
from benchmarks.performance.floors.work import PROBLEM, Program, Work

STEPS = {"upper_step": w.UPPER, "lower_step": w.LOWER}


def _stepping(method: dbo.Algorithm, work: Work) -> Program:
    return Program(
        lambda key, state, batch: method.step(key, state, batch)[0],
        jax.jit(method.init)(*dbo.replicate((work.x, work.y), work.nodes)),
        lambda state: ravel_pytree([leaf[0] for leaf in state.y])[0],
    )


def c2dfb(work: Work, compressor: dbo.Compressor) -> Program:
    method = dbo.algorithms.c2dfb(
        PROBLEM,
        graph=dbo.topology.ring(work.nodes),
        compressor=compressor,
        gamma=w.INNER_GAMMA,
        penalty=w.PENALTY,
        inner_steps=w.ROUNDS,
        **STEPS,
    )
    return _stepping(method, work)


def ef_soba(work: Work, compressor: dbo.Compressor) -> Program:
    return _stepping(
        dbo.algorithms.ef_soba(PROBLEM, compressor=compressor, **STEPS), work
    )


def ef_soba_plus(work: Work, compressor: None) -> Program:
    return _stepping(dbo.algorithms.ef_soba_plus(PROBLEM, steps=1000), work)


def _gradients(y, batch):
    return jax.vmap(jax.grad(w.upper, 1), (None, None, 0))(None, y, batch.lower)


def cd_adam(work: Work, compressor: dbo.Compressor) -> Program:
    tx = dbo.optim.cd_adam(w.RATE, compressor, nodes=work.nodes, axis_name=None)
    return _training(tx, work)


def cd_adam_plus(work: Work, compressor: None) -> Program:
    amsgrad = optax.chain(dbo.optim.scale_by_amsgrad(), optax.scale(-w.RATE))
    tx = dbo.optim.cd_adam_plus(amsgrad, nodes=work.nodes, axis_name=None)
    return _training(tx, work)


def _training(tx: optax.GradientTransformation, work: Work) -> Program:
    def step(key, state, batch):
        y, memory = state
        updates, memory = tx.update(_gradients(y, batch), memory, y)
        return optax.apply_updates(y, updates), memory

    return Program(step, (work.y, tx.init(work.y)), lambda s: ravel_pytree(s[0])[0])


def _touched(tree):
    return jax.tree.map(lambda leaf: 1.0001 * leaf, tree)


def _moved(v, direction):
    return jax.tree.map(lambda v, d: v - 1e-4 * d, v, direction)


def _remembered(memories, directions):
    """Update a memory for each worker; return them, and that of worker 0."""
    memories = jax.tree.map(lambda m, d: 0.5 * m + d, memories, directions)
    return memories, jax.tree.map(lambda m: m[0], memories)


def c2dfb_floor(work: Work) -> tuple:
    """y and z each have a tracker, the last direction, and two reference points."""
    oracle = dbo.oracles.penalty(PROBLEM, w.PENALTY)
    directions = jax.vmap(lambda x, y, z, b: oracle.directions(None, x, y, z, (), b)[0])

    def step(key, state, batch):
        x, y, z, others = state
        x = _moved(x, directions(x, y, z, batch)[0])

        def inner(_, state):
            y, z, others = state
            _, d_y, d_z = directions(x, y, z, batch)
            return _moved(y, d_y), _moved(z, d_z), _touched(others)

        return x, *jax.lax.fori_loop(0, w.ROUNDS, inner, (y, z, others))

    x, y = dbo.replicate((work.x, work.y), work.nodes)
    return step, (x, y, y, [y] * 8)


def cd_adam_floor(work: Work) -> tuple:
    """The server has two memories and three moments."""

    def step(key, state, batch):
        y, memories, server = state
        memories, direction = _remembered(memories, _gradients(y, batch))
        return _moved(y, direction), memories, _touched(server)

    return step, (work.y, dbo.replicate(work.y, work.nodes), [work.y] * 5)


cd_adam_plus_floor = cd_adam_floor  # its state has the same arrays


def ef_soba_floor(work: Work) -> tuple:
    """x, y and z are held once, not by each worker."""
    oracle = dbo.oracles.soba(PROBLEM)

    def step(key, state, batch):
        v, memories = state
        directions = jax.vmap(lambda b: oracle.directions(None, *v, (), b)[0])(batch)
        memories, direction = _remembered(memories, directions)
        return _moved(v, direction), memories

    v = work.x, work.y, work.y
    return step, (v, dbo.replicate(v, work.nodes))


def ef_soba_plus_floor(work: Work) -> tuple:
    """EF-SOBA's, with a step of the power iteration at each worker.

    The server has a residual and a momentum for each variable.
    """
    soba_step, start = ef_soba_floor(work)

    def step(key, state, batch):
        soba, probes, server = state
        x, y, _ = soba[0]

        def product(probe, samples):
            def gradient(y):
                return jax.grad(w.lower, 1)(x, y, samples)

            return _moved(probe, jax.jvp(gradient, (y,), (probe,))[1])

        probes = jax.vmap(product)(probes, batch.lower)
        return soba_step(key, soba, batch), probes, _touched(server)

    return step, (start, dbo.replicate(work.y, work.nodes), [start[0]] * 2)
