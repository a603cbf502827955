"""Programs are dropped only when memory mappings run short, and the oldest first."""

import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import pytest

import dbojax as dbo
from dbojax._tracing import cache, executables

SEARCH = """
import mmap, pathlib
import jax, jax.numpy as jnp, dbojax as dbo
from dbojax._tracing.executables import _free_mappings

def trial(rate):
    step = lambda key, w, _: (w - rate * jnp.sin(w), {"loss": w @ w})
    dbo.run(step, jax.random.key(0), jnp.ones(3), None, 2)
    return _free_mappings()

each = trial(1.0) - trial(2.0)
assert each > 0
ballast = [mmap.mmap(-1, 4096) for _ in range(_free_mappings() - 15 * each)]
assert min(trial(number / 100) for number in range(25)) > 5 * each
"""


def run(rate):
    def step(key, w, _):
        return w - rate * w, {}

    return dbo.run(step, jax.random.key(0), jnp.ones(3), None, 1)[0]


def jitted(rate):
    return cache.initializer(lambda w: w - rate * w)(jnp.ones(3))


@pytest.mark.parametrize("program", [run, jitted])
def test_the_oldest_programs_make_room(program, monkeypatch, compilations):
    monkeypatch.setattr(executables, "_kept", {})
    monkeypatch.setattr(executables, "_RECENT", 1)
    client, users = jax.devices()[0].client, jax.jit(lambda w: 3 * w)

    def compiles(*rates):
        before = len(compilations)
        for rate in rates:
            assert program(rate).tolist() == [1 - rate] * 3
            users(jnp.ones(3))
        return len(compilations) - before

    compiles(2.0)
    executables._kept.clear()
    room = 3  # programs

    def free_mappings():
        return executables._SPARE + room - 1 - len(executables._kept)

    monkeypatch.setattr(executables, "_free_mappings", free_mappings)
    assert compiles(3.0, 4.0, 5.0, 4.0, 5.0, 3.0) == 3
    assert compiles(6.0) == 1  # it replaces 4, which was used least recently
    alive = len(client.live_executables())
    assert (compiles(3.0, 5.0, 6.0), compiles(4.0, 7.0, 8.0)) == (0, 3)
    assert len(client.live_executables()) <= alive


@pytest.mark.slow
def test_a_search_survives_a_process_that_is_nearly_full():
    limit = Path("/proc/sys/vm/max_map_count")
    if not limit.exists() or int(limit.read_text()) > 300_000:
        pytest.skip("This system has no limit of mappings that a test could reach.")
    done = subprocess.run([sys.executable, "-c", SEARCH], capture_output=True)
    assert done.returncode == 0, done.stderr[-2000:]
