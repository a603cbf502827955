"""Code for GPUs and TPUs, on a processor."""

import subprocess
import sys

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from benchmarks.performance import (
    accelerator_kernels,
    accelerator_lowering,
    accelerators,
)
from benchmarks.performance.accelerator_cases import PROGRAMS, Program
from dbojax.nodes import routes

C = dbo.compressors
CHANNELS = {
    "sign": dbo.channels.ef14(C.sign(), C.ternary()),
    "qsgd": dbo.channels.server(C.qsgd(7)),
    "top_k": dbo.channels.ef14(C.top_k(0.1), per_sender=True),
    "chunks": dbo.channels.server(C.int8(), C.int8(), chunks=True),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CHANNELS)
def test_exchanges_of_trees_are_the_same_on_all_platforms(name, key, code_of):
    """Leaves begin and end anywhere in the words of a message; a worker is absent."""
    rng, channel = np.random.default_rng(0), CHANNELS[name]
    v = [rng.normal(size=(4, *shape)) for shape in [(3,), (0,), (17, 11), (), (40,)]]
    v[0] = v[0].astype(np.float32)
    mask = dbo.participation(key, 4, 3)

    def exchanged(v):
        return jax.jit(lambda v: channel.send(key, v, channel.init(v), mask=mask))(v)

    wanted = exchanged(v)
    for platform in ("cuda", "tpu"):
        code_of(platform)
        found = exchanged(dbo.place(v, dbo.mesh(4)))
        chex.assert_trees_all_close(found, wanted, rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize("way", [routes._by_leaf, routes._in_one, routes._in_words])
def test_rows_arrive_bit_for_bit(way):
    noise = np.random.default_rng(0).bytes
    kinds = {"float32": 4, "uint8": 8, "int8": 1, "uint32": 5, "bfloat16": 6}
    rows = {
        kind: np.frombuffer(noise(4 * size * jnp.dtype(kind).itemsize), kind)
        for kind, size in kinds.items()
    }
    rows = {kind: part.reshape(4, 1, -1) for kind, part in rows.items()}
    sent = []

    def send(integers):
        sent.append(integers)
        return integers[::-1]

    found = jax.tree.map(np.asarray, way(send, jax.tree.map(jnp.asarray, rows)))
    for kind, part in rows.items():
        assert (found[kind].dtype, found[kind].shape) == (part.dtype, part.shape)
        assert found[kind].tobytes() == part[::-1].tobytes()
    filled = 4 * 3 if way is routes._in_words else 0  # bytes of the last words
    assert sum(a.nbytes for a in sent) == filled + sum(a.nbytes for a in rows.values())


@pytest.mark.parametrize(
    ("f", "dtype", "lowered_for", "platform", "fault"),
    [
        (jnp.fft.rfft, "float64", "tpu", "tpu", "complex128"),
        (jnp.linalg.inv, "float64", "tpu", "tpu", "a factorization in float64"),
        (lambda v: v.view("int64"), "float64", "tpu", "tpu", "a bitcast of 64 bits"),
        (jnp.linalg.inv, "float32", "cpu", "cuda", "a routine of CPUs"),
        (
            lambda v: jax.lax.conv(v[None, None], v[None, None], (1, 1), "SAME"),
            *("int32", "cuda", "cuda", "a convolution of integers"),
        ),
        (lambda v: jnp.fft.rfft(jnp.linalg.inv(v)), "float32", "tpu", "tpu", None),
    ],
)
def test_the_search_finds_what_lowering_accepts(f, dtype, lowered_for, platform, fault):
    traced = jax.jit(f).trace(jax.ShapeDtypeStruct((4, 4), dtype))
    text = traced.lower(lowering_platforms=(lowered_for,)).as_text()
    assert accelerator_lowering.refused(text, platform) == [fault] * bool(fault)
    if lowered_for == platform:
        found = accelerator_lowering.refusals(
            lambda platforms: [traced.lower(lowering_platforms=platforms)]
        )
        assert found == [f"{platform} refuses {fault}"] * bool(fault)


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in PROGRAMS if "_plus" in name])
def test_our_forms_lower_for_accelerators_with_billions_of_entries(name):
    params = [jax.ShapeDtypeStruct((35_000, 35_000), jnp.float32)] * 2
    with jax.enable_x64(False):
        program = PROGRAMS[name](dbo.mesh(4), params)
        traced = jax.jit(program.step).trace(*program.args)
        refused = accelerator_lowering.refusals(
            lambda platforms: [traced.lower(lowering_platforms=platforms)]
        )
    assert refused == []


WITHOUT_CPU = """
import sys
import jax
import pytest
from jax._src import xla_bridge
from jax.extend.backend import register_backend_factory

register_backend_factory("standin", xla_bridge.make_cpu_client, priority=500)
jax.config.update("jax_platforms", "standin")
import dbojax as dbo
from dbojax.bench.papers import rabo
from tests.bench import toys

with pytest.raises(RuntimeError):
    jax.devices("cpu")
setting = {"task": "representation", "data": "digits", "model": "mlp:4"}
costs = rabo.client_costs(**setting, partition="iid", batch_size=2, capacities=(1.0,))
assert costs[0]["operations"] > 0
assert dbo.bench.run(toys.experiment()).computed == 2
dbo.save(sys.argv[1], 3, jax.numpy.ones(2))
assert dbo.restore(sys.argv[1], jax.numpy.zeros(2))[1].sum() == 2
"""


@pytest.mark.slow
def test_papers_benchmarks_and_checkpoints_need_no_back_end_named_cpu(tmp_path):
    command = [sys.executable, "-c", WITHOUT_CPU, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]


def test_a_rule_must_explain_the_bytes_that_are_sent():
    """Eight workers send 1 MB each for 32 MB of values."""
    traffic = dbo.Traffic(10**6, 8 * 33 * 10**6, 2, 32 * 10**6)
    program = Program(None, (), traffic, averaged=32 * 10**6)
    assert accelerators.rule(program, 7.05e6, 8) == "messages to all"
    for sent in (7.1e6, 14e6, 56e6):  # dense sums would be the longer way
        assert accelerators.rule(program, sent, 8) == accelerators.UNKNOWN
    assert accelerators.rule(program._replace(traffic=None), 56e6, 8) == "dense sums"
    measured = program._replace(metrics=32 * 10**6)
    assert accelerators.rule(measured, 63e6, 8) == "messages to all, metrics"


COMPILED = """
%patch (total: f32[1000], source: f32[500], at: s32[]) -> f32[1000] {
  %total = f32[1000]{0} parameter(0)
  %source = f32[500]{0} parameter(1)
  %at = s32[] parameter(2)
  %part = f32[100]{0} slice(%source), slice={[0:100]}
  ROOT %new = f32[1000]{0} dynamic-update-slice(%total, %part, %at)
}

%turn (carry: (f32[1000], f32[500], s32[])) -> (f32[1000], f32[500], s32[]) {
  %carry = (f32[1000]{0}, f32[500]{0}, s32[]) parameter(0)
  %a = f32[1000]{0} get-tuple-element(%carry), index=0
  %b = f32[500]{0} get-tuple-element(%carry), index=1
  %i = s32[] get-tuple-element(%carry), index=2
  %patched.1 = f32[1000]{0} fusion(%a, %b, %i), kind=kLoop, calls=%patch
  ROOT %next = (f32[1000]{0}, f32[500]{0}, s32[]) tuple(%patched.1, %b, %i)
}

%goes_on (state: (f32[1000], f32[500], s32[])) -> pred[] {
  ROOT %yes = pred[] constant(true)
}

ENTRY %main (start: (f32[1000], f32[500], s32[]), m: f32[8,8]) -> f32[8,8] {
  %start = (f32[1000]{0}, f32[500]{0}, s32[]) parameter(0)
  %m = f32[8,8]{1,0} parameter(1)
  %loop = (f32[1000]{0}, f32[500]{0}, s32[]) while(%start), condition=%goes_on, \
body=%turn, backend_config={"known_trip_count":{"n":"3"}}
  %gemm = (f32[8,8]{1,0}, s8[4096]{0}) custom-call(%m, %m)
  ROOT %product = f32[8,8]{1,0} get-tuple-element(%gemm), index=0
}
"""


def test_kernels_move_their_slices_once_in_each_turn():
    patches, product = 3 * (400 + 400 + 4), 3 * 256
    assert accelerator_kernels.totals(COMPILED) == (4, patches + product)
    moved = accelerator_kernels.by_origin(COMPILED)
    assert moved == {" patched": patches, " gemm": product}
