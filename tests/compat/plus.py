"""Half-finished runs of the five "+" forms.

In a checkout of the release, this writes the directories that the tests open:

    PYTHONPATH=. python plus.py plus.zip
"""

import pickle
import sys
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from tests.compat import runs

STEPS, LAST = 12, 6  # of a run, and of its last checkpoint before the interruption
ROWS = np.cos(np.arange(1.0, 1 + 4 * 6 * 8) ** 2).reshape(4, 6, 8)


def loss(params, rows):
    return jnp.sum((rows - params[None]) ** 2, 1).mean()


PROBLEM = dbo.Problem(
    lambda x, y, rows: loss(y, rows + 1), lambda x, y, rows: loss(y - x, rows)
)
START = np.linspace(0.5, 1, 8), np.zeros(8)


def bilevel(method, rows=4):
    return method, method.init(*dbo.replicate(START, rows))


def cd_adam_plus():
    optimizer = dbo.optim.cd_adam_plus(optax.adam(0.1), nodes=4)

    def step(key, state, rows):
        params, kept = state
        gradients = jax.vmap(jax.grad(loss), (None, 0))(params, rows)
        updates, kept = optimizer.update(gradients, kept, params)
        return (params + updates, kept), {}

    params = jnp.asarray(START[0])
    return step, (params, optimizer.init(params))


SIZES = {"upper_step": 0.1, "lower_step": 0.1}
FORMS = {
    "c2dfb_plus": lambda: bilevel(
        dbo.algorithms.c2dfb_plus(
            PROBLEM, STEPS, graph=dbo.topology.ring(4), inner_steps=2
        )
    ),
    "ef_soba_plus": lambda: bilevel(dbo.algorithms.ef_soba_plus(PROBLEM, STEPS)),
    "rafbo_plus": lambda: bilevel(
        dbo.federated.rafbo_plus(
            PROBLEM,
            capacities=[1.0, 1.0, 0.5, 0.5],
            rule=dbo.federated.staggered(),
            **SIZES,
        ),
        1,
    ),
    "fg2u_plus": lambda: bilevel(
        dbo.algorithms.fg2u_plus(PROBLEM, inner_steps=4, windows=2, depth=2, **SIZES)
    ),
    "cd_adam_plus": cd_adam_plus,
}


def solve(name, **options):
    method, state = FORMS[name]()
    key = jax.random.key(3)
    return dbo.run(method, key, state, ROWS, STEPS, every=LAST, **options)


def stop(state, history):
    del state
    if len(history) > LAST:
        raise KeyboardInterrupt


def main(path):
    """Write the directories, and beside them the last states of whole runs."""
    with tempfile.TemporaryDirectory() as top:
        whole = {name: jax.device_get(solve(name)[0]) for name in FORMS}
        for name in FORMS:
            runs.interrupted(solve, name, checkpoint=Path(top, name), callbacks=[stop])
        Path(top, "whole").write_bytes(pickle.dumps(whole))
        runs.pack(top, path)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    jax.config.update("jax_num_cpu_devices", 8)
    main(sys.argv[1])
