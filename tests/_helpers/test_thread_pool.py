"""Batched linear algebra and FFTs end on two cores, and other code keeps its pool."""

import os
import re
import subprocess
import sys
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.lax import linalg

import dbojax as dbo
from dbojax._helpers import _private_jax, _thread_pool

STEPS = """
import os
os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])
import jax, jax.numpy as jnp, numpy as np, dbojax as dbo
assert ("PJRT_NPROC" in os.environ) == ("fft" in dbo._helpers._thread_pool.KERNELS)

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
with_loops = pytest.mark.skipif(
    _thread_pool._VERSION >= (0, 11, 1), reason="LAPACK does not wait in this jaxlib"
)
STACK = np.random.default_rng(0).normal(size=(4, 20, 12, 12)) + 9 * np.eye(12)
KERNELS = {
    "cholesky": linalg.cholesky,
    "eig": linalg.eig,
    "eigh": linalg.eigh,
    "hessenberg": linalg.hessenberg,
    "pivoted_qr": lambda a: linalg.qr(a, pivoting=True),
    "qr": linalg.qr,
    "schur": linalg.schur,
    "solve": lambda a: jnp.linalg.solve(a, a.mT),
    "svd": linalg.svd,
    "tridiagonal": linalg.tridiagonal,
    "bands": lambda a: linalg.tridiagonal_solve(*(a[..., k] for k in range(3)), a),
    "many_right_sides": lambda a: linalg.triangular_solve(
        a[:, 0, :2, :2], a.reshape(4, -1, 2)
    ),
}


def lowered(f, operand, threads):
    with mock.patch.dict(os.environ, PJRT_NPROC=str(threads)):
        return jax.jit(lambda a: f(a)).lower(operand)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs `sched_setaffinity`")
@pytest.mark.parametrize("devices", ["1", "2"])
def test_steps_end_in_a_run_and_under_the_users_jit(devices):
    env = {k: v for k, v in os.environ.items() if not k.endswith(("NPROC", "_THREADS"))}
    env["JAX_NUM_CPU_DEVICES"] = devices
    command = [sys.executable, "-W", "error::UserWarning", "-c", STEPS]
    subprocess.run(command, env=env, check=True, timeout=300)


@with_loops
@pytest.mark.parametrize("f", KERNELS.values(), ids=KERNELS)
def test_only_a_small_pool_gets_loops_and_their_results_are_the_same(f):
    looped, usual = lowered(f, STACK, 2), lowered(f, STACK, 64)
    assert looped.as_text().count(".while") > usual.as_text().count(".while")
    found, wanted = (jax.tree.leaves(p.compile()(STACK)) for p in (looped, usual))
    for a, b in zip(found, wanted, strict=True):
        np.testing.assert_allclose(a, b, atol=1e-9)


@with_loops
def test_other_programs_are_unchanged():
    for operand in STACK[0, :2], np.eye(99), np.eye(99)[None], STACK[:0]:
        assert ".while" not in lowered(linalg.cholesky, operand, 2).as_text()
    shape = jax.ShapeDtypeStruct(jax.export.symbolic_shape("b, 99, 99"), float)
    jax.export.export(jax.jit(linalg.cholesky))(shape)


@with_loops
@pytest.mark.parametrize("kind", ["Auto", "Explicit", "Manual"])
def test_sharded_batches(kind):
    def f(a):
        return linalg.eigh(linalg.cholesky(a))[1]

    types = (jax.sharding.AxisType[kind.replace("Manual", "Auto")],) * 2
    mesh = jax.make_mesh((2, 2), ("nodes", "model"), types)
    stack = jax.device_put(STACK, jax.NamedSharding(mesh, jax.P("nodes")))
    program = lowered(dbo.nodes.vmap(f) if kind == "Manual" else f, stack, 2).compile()
    np.testing.assert_allclose(program(stack), jax.jit(f)(STACK))
    assert "all-gather" not in program.as_text()


@with_loops
def test_our_own_programs_loop_over_a_batch_that_all_devices_hold():
    stack = jax.device_put(STACK, jax.NamedSharding(dbo.mesh(8), jax.P()))
    with _thread_pool.own_program():
        assert ".while" in lowered(linalg.cholesky, stack, 2).as_text()
    assert ".while" not in lowered(linalg.cholesky, stack, 2).as_text()


def partly_manual(a):
    specs = {"in_specs": jax.P("a"), "out_specs": jax.P("a"), "axis_names": {"a"}}
    return jax.shard_map(linalg.cholesky, mesh=jax.typeof(a).sharding.mesh, **specs)(a)


@pytest.mark.parametrize(
    ("f", "batch", "spec"),
    [
        (linalg.cholesky, (8,), [("a", "b")]),
        (linalg.cholesky, (8,), []),
        (linalg.cholesky, (6,), ["a"]),
        (linalg.cholesky, (8, 8), [None, ("a", "b")]),
        (linalg.qr, (8, 8), ["b", "a"]),
        (lambda a: linalg.eigh(a[:10]), (12,), [("a", "b")]),
        (jax.grad(lambda a: jnp.linalg.solve(a, a.mT).sum()), (8,), ["b"]),
        (partly_manual, (8, 4), ["a", "b"]),
    ],
)
def test_a_users_sharded_program_gains_no_collective(f, batch, spec):
    mesh = jax.make_mesh((2, 2), ("a", "b"), (jax.sharding.AxisType.Auto,) * 2)
    sharding = jax.NamedSharding(mesh, jax.P(*spec))
    stack = jax.ShapeDtypeStruct((*batch, 32, 32), float, sharding=sharding)

    def collectives(threads):
        text = lowered(f, stack, threads).compile().as_text()
        return sorted(re.findall(r"(\[[\d,]*\])\S* ((?:all|collective)-\S+)\(", text))

    assert collectives(2) == collectives(64)  # a large pool keeps JAX's own rules


@pytest.mark.parametrize(
    ("given", "has_started", "size"),
    [("", False, "41"), ("1", False, "1"), ("", True, "")],
)
def test_ffts_get_a_large_pool_or_one_warning(monkeypatch, given, has_started, size):
    monkeypatch.setenv("PJRT_NPROC", given)
    monkeypatch.setenv("NPROC", "2")
    monkeypatch.setattr(_private_jax, "has_started", lambda: has_started)
    own = {"_VERSION": (0, 11, 1), "KERNELS": set(), "is_ours": False}
    with mock.patch.multiple(_thread_pool, **own):
        _thread_pool.protect()
        assert os.environ["PJRT_NPROC"] == size
        if size != "41":
            with pytest.warns(UserWarning, match="PJRT_NPROC=41"):
                _thread_pool.warn_if_too_small([(10, 96, 96)])
            assert not _thread_pool.KERNELS
