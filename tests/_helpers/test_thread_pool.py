"""Batched linear algebra and FFTs end on two cores, where XLA's pool is small."""

import os
import subprocess
import sys

import pytest

STEPS = """
import os
os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])
import jax, jax.numpy as jnp, numpy as np, dbojax as dbo

def node(v, r):
    solved = jnp.linalg.solve(r @ r.T + jnp.eye(96), v) + jnp.linalg.qr(r * v)[0][0]
    return solved + jnp.fft.irfft2(jnp.fft.rfft2(r * v)).mean(-1)

def step(key, state, rows):
    return state + 1e-3 * sum(dbo.nodes.vmap(node)(state, r) for r in rows), {}

rows = list(np.random.default_rng(0).normal(size=(4, 10, 96, 96)).astype("float32"))
key, state = jax.random.key(0), np.ones((10, 96), "float32")
if jax.device_count() > 1:
    state, rows = dbo.place((state, rows), dbo.mesh(10))
state = dbo.run(step, key, state, rows, 2)[0]
for own in [jax.jit(step)] * 2:
    state = own(key, state, rows)[0]
state = jax.jit(lambda v, r: jax.vmap(node)(v, r * r.mean()))(state, rows[0])
assert np.isfinite(state).all()
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs `sched_setaffinity`")
@pytest.mark.parametrize("devices", ["1", "2"])
def test_steps_end_in_a_run_and_under_the_users_jit(devices):
    env = {k: v for k, v in os.environ.items() if not k.endswith(("NPROC", "_THREADS"))}
    env["JAX_NUM_CPU_DEVICES"] = devices
    command = [sys.executable, "-W", "error::UserWarning", "-c", STEPS]
    subprocess.run(command, env=env, check=True, timeout=300)
