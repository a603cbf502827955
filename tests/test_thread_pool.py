"""Batched linear algebra and FFTs end, in a process with one device and two cores."""

import os
import subprocess
import sys

import pytest

from dbojax import _thread_pool

CORES = """
import os
os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])
"""
# Eight independent solves, and FFTs.
STEP = """
import jax, jax.numpy as jnp, numpy as np, dbojax as dbo

def step(key, state, rows):
    solve = lambda r: jnp.linalg.solve(r @ r.mT + jnp.eye(96), state[..., None])[..., 0]
    blur = lambda r: jnp.fft.irfft2(jnp.fft.rfft2(r * state[..., None])).mean(-1)
    return state + 1e-3 * sum(solve(r) + blur(r) for r in rows), {}

rows = list(np.random.default_rng(0).normal(size=(8, 10, 96, 40)).astype("float32"))
run = lambda n: dbo.run(step, jax.random.key(0), jnp.ones((10, 96)), rows, n)[0]
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="needs `sched_setaffinity`"),
]


def child(code, **variables):
    own = "PJRT_NPROC", "XLA_FLAGS"
    env = {k: v for k, v in os.environ.items() if k not in own} | variables
    command = [sys.executable, "-W", "error::UserWarning", "-c", CORES + code]
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=120)


def test_a_run_ends():
    done = child(f"{STEP}print(bool(jnp.isfinite(run(60)).all()))")
    assert done.stdout == "True\n", done.stderr


@pytest.mark.skipif(not _thread_pool.KERNELS, reason="this jaxlib has no deadlock")
def test_a_users_size_stays_and_a_small_pool_is_reported():
    shown = "import dbojax; print(os.environ['PJRT_NPROC'])"
    assert child(shown, PJRT_NPROC="1").stdout == "1\n"
    assert child(shown, JAX_NUM_CPU_DEVICES="8").stdout == "41\n"
    if len(os.sched_getaffinity(0)) > 1:
        late = child(f"import jax; jax.devices()\n{STEP}run(1)")
        assert "UserWarning" in late.stderr
        assert "PJRT_NPROC=16" in late.stderr
