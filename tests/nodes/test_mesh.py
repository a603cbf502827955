"""Meshes over GPU hosts and TPU chips, with stand-ins for the devices."""

import contextlib
import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo


@dataclasses.dataclass(frozen=True)
class Device:
    id: int
    process_index: int
    slice_index: int
    platform: str = "gpu"
    device_kind: str = "H100"
    coords: tuple = ()
    core_on_chip: int = 0


def gpus(hosts, each=8):
    return [Device(i, i // each, i // each) for i in range(hosts * each)]


def tpus(slices=1):
    return [
        Device(8 * s + i, s, s, "tpu", "TPU v5 lite", (i % 2, i // 2, 0))
        for s in range(slices)
        for i in range(8)
    ]


@pytest.mark.parametrize(
    ("devices", "n", "length"),
    [
        (gpus(1), 8, 8),
        (gpus(2), 16, 16),
        (gpus(3, each=2), 12, 6),
        *[(tpus(), n, length) for n, length in [(8, 8), (6, 6), (10, 5), (3, 3)]],
        (tpus(slices=2), 32, 16),
    ],
)
def test_a_mesh_uses_each_device_once(devices, n, length):
    idle = len(devices) - length
    warns = pytest.warns(
        UserWarning, match=f"leaves {idle} of 8 .* multiple of 8 nodes"
    )
    with warns if idle else contextlib.nullcontext():
        mesh = dbo.mesh(n, devices=devices)
    assert dict(mesh.shape) == {"nodes": length}
    assert len(set(mesh.devices.flat)) == length


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(("n", "axes", "used"), [(11, {}, 1), (2, {"model": 3}, 6)])
def test_idle_devices_get_one_warning_whose_remedy_works(n, axes, used):
    with pytest.warns(UserWarning, match=rf"jax.devices\(\)\[:{used}\]") as caught:
        mesh = dbo.mesh(n, **axes)
    assert [warning.filename for warning in caught] == [__file__]
    assert mesh == dbo.mesh(n, devices=jax.devices()[:used], **axes)


def test_the_devices_of_one_node_share_a_host():
    interleaved = gpus(2)[::2] + gpus(2)[1::2]
    mesh = dbo.mesh(4, devices=interleaved, model=4)
    hosts = np.vectorize(lambda device: device.slice_index)(mesh.devices)
    assert hosts.tolist() == [[0] * 4] * 2 + [[1] * 4] * 2


def test_a_whole_tpu_host_is_ordered_by_its_links():
    ordered = jax.make_mesh((8,), ("nodes",), devices=tpus()).devices
    assert dbo.mesh(8, devices=tpus()).devices.tolist() == ordered.tolist() != tpus()


@pytest.mark.parametrize("shape", [{"nodes": 4}, {"model": 2, "nodes": 4}])
def test_the_explicit_meshes_of_make_mesh_work(shape, key):
    explicit = (jax.sharding.AxisType.Explicit,) * len(shape)
    mesh = jax.make_mesh(tuple(shape.values()), tuple(shape), explicit)
    values, channel = np.arange(8.0).reshape(4, 2), dbo.channels.server()

    def mean(rows):
        return jax.jit(channel.send)(key, rows, channel.init(rows))[0][0]

    for rows in (dbo.place(values, mesh), dbo.load(values.__getitem__, 4, mesh)):
        assert rows.sharding.mesh.devices.tolist() == mesh.devices.tolist()
        assert mean(rows).tolist() == [3, 4]
    with pytest.raises(ValueError, match=r"dbo\.place.*dbo\.mesh"):
        mean(jax.device_put(values, jax.NamedSharding(mesh, jax.P("nodes"))))


def _loss(x, y, batch):
    return jnp.sum((x["w"] @ y["w"].T @ y["b"] - batch) ** 2)


PROBLEM = dbo.Problem(_loss, _loss)
METHODS = {
    "soba": lambda: dbo.algorithms.soba(
        PROBLEM,
        channel=dbo.channels.server(),
        upper_step=optax.adam(0.1),
        lower_step=1e-4,
    ),
    "server": lambda: dbo.algorithms.ef_soba_plus(PROBLEM, 9),
    "graph": lambda: dbo.algorithms.c2dfb_plus(PROBLEM, 9, graph=dbo.topology.ring(2)),
}


@pytest.mark.parametrize(
    "name",
    ["soba", "server", "graph"],
)
def test_each_array_of_a_state_keeps_the_model_axis_of_its_variable(name, key):
    mesh, method = dbo.mesh(2, model=2, devices=jax.devices()[:4]), METHODS[name]()

    def sharded(shape, *spec):
        return jax.device_put(np.ones(shape), jax.NamedSharding(mesh, jax.P(*spec)))

    x = {"w": sharded((12, 20), None, "model")}
    y = {"w": sharded((12, 20), "model"), "b": np.ones(12)}
    states = [dbo.start(method, x, y, mesh, n=2)]
    if name == "soba":
        stacked = dbo.place(dbo.replicate((x, y), 2), mesh)
        states.append(dbo.start(method, *stacked, mesh))
        states.append(dbo.run(method, key, states[0], np.ones(2), 1)[0])
    for state in states:
        for path, leaf in jax.tree.leaves_with_path(state):
            path, shard = jax.tree_util.keystr(path), leaf.addressable_data(0).shape
            if leaf.size >= 60:
                of_x = any(part in path for part in (".x", "['x']", ".upper"))
                assert shard[-2:] == ((12, 10) if of_x else (6, 20)), path
                assert leaf.ndim == 2 or shard[0] == 1, path


def test_a_start_refuses_replicas_that_differ_by_more_than_rounding():
    mesh, method = dbo.mesh(2, devices=jax.devices()[:2]), METHODS["soba"]()
    dbo.start(method, np.array([1, 1 + 1e-7]), np.zeros(2), mesh)
    with pytest.raises(ValueError, match="initial `y` differs between nodes"):
        dbo.start(method, np.ones(2), np.arange(2.0), mesh)


def test_start_compiles_equal_methods_once_and_reads_their_own_arrays(compilations):
    def started(factor, mesh):
        method = dbo.Algorithm(lambda x, y: x * factor[None], None)
        state = dbo.start(method, np.ones(3), 0.0, mesh, n=4)
        np.testing.assert_array_equal(state, np.tile(factor, (4, 1)))
        assert state.sharding.device_set == set(mesh.devices.flat)

    first, last = (dbo.mesh(4, devices=jax.devices()[i : i + 4]) for i in (0, 4))
    started(np.arange(3.0), first)
    compilations.clear()
    started(-np.arange(3.0), first)
    assert not compilations
    started(np.arange(3.0), last)
    started(jax.device_put(np.arange(3.0), jax.devices()[0]), last)
