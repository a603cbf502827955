"""Half-finished states of methods, as dbojax and other serializers save them.

In a checkout of the release, this writes the files that `test_serialized.py` opens:

    PYTHONPATH=. python serialized.py serialized.tar.xz
"""

import functools
import itertools
import pickle
import sys
import tarfile
import tempfile
from pathlib import Path

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
from flax import nnx, serialization

import dbojax as dbo

NAMES = "cd_adam_plus", "ef_soba_plus", "c2dfb_plus"
STEPS, LAST = 12, 6  # of a run, and of its last checkpoint before the interruption
SHIFTS = np.array([0.3, 1.1, 1.7, 2.9])  # the workers' data
# With small blocks, chunks pay for a small variable.
BLOCKS = functools.partial(dbo.compressors.blockwise, 4, 8)
# The options that d83c95ec added, each alone and together.
OPTIONS = {"lower_step": optax.adam(0.05), "local_steps": 2}
BOTH = [f"{name}+lower_step+local_steps" for name in NAMES[1:]]
VARIANTS = [
    *((f"{name}+{option}", "one") for name in NAMES[1:] for option in OPTIONS),
    *itertools.product([*BOTH, "control_variates"], ["one", "mesh"]),
]
# The states that add649a2 added.
COMPOSED = [
    *itertools.product(
        ["compose+local_steps", "compose+tie", "personal"], ["one", "mesh"]
    ),
    ("compose+local_steps+tie", "one"),
    ("strategies", "one"),
]


def four():
    return dbo.mesh(4, devices=jax.devices()[:4])


def variable(rows):
    values = np.cos(np.arange(4.0 * rows) ** 2).reshape(rows, 4)
    return {"bias": values[0], "kernel": values[1:]}


def loss(params, shift):
    def of_leaf(a):
        target = jnp.sin(shift * jnp.arange(1, a.size + 1))
        return jnp.sum((2 + target) * (a.ravel() - target) ** 2)

    return sum(map(of_leaf, jax.tree.leaves(params)))


PROBLEM = dbo.Problem(
    lambda x, y, shift: loss(y, shift + 1),
    lambda x, y, shift: loss(optax.tree.sub(y, x), shift),
)


def optimizer(inner=None, **place):
    inner, both = inner or optax.adam(0.1), [BLOCKS(unbiased=True)] * 2
    return dbo.optim.cd_adam_plus(inner, *both, nodes=4, **place)


def with_control_variates(mesh):
    channel = dbo.channels.ef14(BLOCKS(), BLOCKS())
    given = optax.adam(0.1), optax.sgd(1.0), channel, 2
    place = {"mesh": mesh} if mesh else {"axis_name": None}
    tx = dbo.optim.local_updates(*given, control_variates=True, **place)

    def step(key, state, shifts):
        gradients = jax.vmap(jax.grad(loss))(state[0], shifts)
        updates, kept = tx.update(gradients, state[1], state[0])
        return (optax.apply_updates(state[0], updates), kept), {}

    params = dbo.replicate(variable(2), 4)
    params = dbo.place(params, mesh) if mesh else params
    return step, (params, tx.init(params))


def composed(name, added):
    A, S, sgd = dbo.algorithms, dbo.strategies, optax.sgd(0.02, 0.5)
    server = dbo.channels.ef14(BLOCKS(), BLOCKS())
    if name == "personal":
        return A.personal(
            PROBLEM,
            channel=server,
            upper_step=optax.adam(0.1),
            participants=2,
            bounds=(-1, 1),
        )
    mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
    gossip = dbo.channels.choco(mix, BLOCKS(), 0.5)
    if name == "strategies":
        x = S.moving_average(S.diffusion_atc(gossip, sgd), 0.5)
        phase = A.Phase(x, S.nids(gossip, sgd), S.gradient_push(mix, sgd))
    elif "local_steps" in added:
        phase = A.Phase(*[S.allreduce(server, sgd)] * 3)
    else:
        phase = A.Phase(*[S.gradient_tracking(gossip, sgd)] * 3)
    options = {option: {"local_steps": 2, "tie": 0.05}[option] for option in added}
    oracle = dbo.oracles.penalty(PROBLEM, 2.0) if "tie" in added else None
    return A.compose(PROBLEM, oracle or dbo.oracles.soba(PROBLEM), phase, **options)


def begun(method, x, mesh):
    if mesh:
        return method.step, dbo.start(method, x, x, mesh, 4)
    return method.step, method.init(*dbo.replicate((x, x), 4))


def start(name, mesh=None, steps=STEPS, **options):
    """Return a step and its first state, whose first field is x."""
    name, *added = name.split("+")
    if name == "control_variates":
        return with_control_variates(mesh)
    if name not in NAMES:
        return begun(composed(name, added), variable(2), mesh)
    if name == "cd_adam_plus":
        place = {"mesh": mesh} if mesh else {"axis_name": None}
        tx = optimizer(**place, **options)

        def step(key, state, shifts):
            gradients = jax.vmap(jax.grad(loss), (None, 0))(state[0], shifts)
            updates, kept = tx.update(gradients, state[1], state[0])
            return (optax.apply_updates(state[0], updates), kept), {}

        params = jax.device_put(variable(16), mesh and jax.NamedSharding(mesh, jax.P()))
        return step, (params, tx.init(params))
    if name == "c2dfb_plus":
        x, options = (
            variable(2),
            options | {"graph": dbo.topology.ring(4), "inner_steps": 2},
        )
        options["compressor"] = dbo.compressors.blockwise()  # the releases' default
    else:
        x, options = variable(16), options | {"compressor": BLOCKS()}
    options |= {option: OPTIONS[option] for option in added}
    if "local_steps" in added:
        options.pop("inner_steps", None)
    method = getattr(dbo.algorithms, name)(PROBLEM, steps, **options)
    return begun(method, x, mesh)


def solve(step, state, mesh=None, steps=STEPS, shifts=SHIFTS, **options):
    shifts = dbo.place(shifts, mesh) if mesh else shifts
    return dbo.run(step, jax.random.key(3), state, shifts, steps, every=LAST, **options)


def as_nnx(state):
    """Return the `nnx.state` of an optimizer that has this state of CD-Adam+."""
    model = nnx.Linear(15, 4, param_dtype=float, rngs=nnx.Rngs(0))
    empty = nnx.Optimizer(model, optimizer(axis_name=None), wrt=nnx.Param)
    structure = jax.tree.structure(empty.opt_state)
    empty.opt_state = nnx.data(structure.unflatten(jax.tree.leaves(state[1])))
    return nnx.state(empty)


def arrays(tree):
    leaves = jax.tree.leaves_with_path(tree)
    return {jax.tree_util.keystr(path): np.array(leaf) for path, leaf in leaves}


def record(directory, step, state, mesh=None, has_nnx=False, shifts=SHIFTS):
    run = functools.partial(solve, step, state, mesh, shifts=shifts)
    half, end = run(LAST, checkpoint=directory / "run")[0], run()[0]
    (directory / "arrays").write_bytes(pickle.dumps((arrays(half), arrays(end[0]))))
    (directory / "pickle").write_bytes(pickle.dumps(jax.device_get(half)))
    (directory / "flax").write_bytes(serialization.to_bytes(half))
    eqx.tree_serialise_leaves(directory / "equinox.eqx", half)
    dbo.save(directory / "dict", LAST, serialization.to_state_dict(half))
    with ocp.StandardCheckpointer() as saver:
        saver.save(directory / "orbax", half)
        if has_nnx:
            saver.save(directory / "orbax_nnx", as_nnx(half))
            dbo.save(directory / "nnx", LAST, as_nnx(half))


def main(path):
    with tempfile.TemporaryDirectory() as top, tarfile.open(path, "w:xz") as archive:
        plain = itertools.product(NAMES, ["one", "mesh"])
        for name, place in [*COMPOSED, *VARIANTS, *plain]:
            mesh = four() if place == "mesh" else None
            step, state = start(name, mesh)
            record(Path(top, name, place), step, state, mesh, name == "cd_adam_plus")
        for file in Path(top).rglob("commit_success.txt"):
            file.write_text(file.read_text().replace(top, ""))
        archive.add(top, ".")


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    jax.config.update("jax_num_cpu_devices", 8)
    main(sys.argv[1])
