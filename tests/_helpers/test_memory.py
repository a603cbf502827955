"""The code for large models, on small ones: it changes no result."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._helpers import _memory, _trees
from dbojax.compressors import _blockwise, _sharded
from dbojax.compressors._balanced import _leaf_of, balanced

K = dbo.compressors
SHAPES = [(17,), (4, 40, 21), (), (0, 3), (33, 50), (9, 2)]


def drawn(*front, seed=0, shapes=SHAPES):
    rng = np.random.default_rng(seed)
    return [jnp.array(rng.standard_t(3, (*front, *shape))) for shape in shapes]


@pytest.fixture
def count_as_large(monkeypatch):
    """Return a function after which a few thousand entries are a large model."""

    def forget():
        for name in "_compress", "_decompress", "_roundtrip":
            getattr(_blockwise, name).clear_cache()

    def switch():
        monkeypatch.setattr(_memory, "_CPU_BUCKET", 500)
        monkeypatch.setattr(_memory, "_LARGE", 2000)
        monkeypatch.setattr(_memory, "_HUGE", 4000)
        forget()

    yield switch
    forget()


@pytest.mark.parametrize(
    "compressor", [K.blockwise(4, 64), K.blockwise(3, 50, rotate=False)]
)
def test_buckets_keep_payloads_values_and_derivatives(compressor, key, count_as_large):
    def results(v):
        payload = compressor.compress(key, v)
        sent, pull = jax.vjp(lambda v: compressor.roundtrip(key, v, v), v)
        return payload, compressor.decompress(payload, v), sent, pull(v)

    whole = jax.jit(lambda v: results(v)).trace(v := drawn())
    count_as_large()
    in_buckets = jax.jit(lambda v: results(v)).trace(v)
    assert "dynamic_update_slice" in str(in_buckets.jaxpr)
    found = [each.lower().compile()(v) for each in (whole, in_buckets)]
    chex.assert_trees_all_close(*found, rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize(
    "compressor", [balanced(K.blockwise(4, 64)), K.blockwise(3, 50, rotate=False)]
)
def test_a_message_stays_sharded_along_a_model_axis(compressor, key, count_as_large):
    count_as_large()
    stacked = dbo.place(drawn(2), dbo.mesh(2, model=4))
    codec = _sharded.on_shards(compressor, stacked)

    @jax.jit
    def sent(stacked):
        v = _trees.first(stacked)
        payload = codec.compress(key, v)
        words = getattr(payload, "inner", payload).words
        return words, codec.decompress(payload, v), compressor.roundtrip(key, v, v)

    words, *decoded = sent(stacked)
    assert words.sharding.shard_shape(words.shape) == (1, words.size // 4)
    chex.assert_trees_all_close(*decoded, rtol=1e-10, atol=1e-12)


def test_a_message_beyond_32_bits_is_refused(key):
    v = jax.ShapeDtypeStruct((2**16, 2**16), jnp.float32)
    with pytest.raises(ValueError, match=r"fewer than 2\^32 entries"):
        jax.eval_shape(K.blockwise().roundtrip, key, v, v)


def test_one_bad_entry_of_a_long_vector_is_found():
    v = jnp.full((4, 70_001), 3e38, jnp.float32)
    v = v.at[1:, 9].set(jnp.array([jnp.nan, jnp.inf, -jnp.inf], jnp.float32))
    assert jax.jit(jax.vmap(_trees.finite))(v).tolist() == [True, False, False, False]


def test_workers_that_stay_trees_take_the_steps_of_joined_ones(count_as_large):
    params, gradients = drawn(), drawn(4, seed=1)
    gradients[1] = gradients[1].at[0, 1, 2, 3].set(jnp.inf)  # in a large leaf
    gradients[0] = gradients[0].at[1, 5].set(jnp.nan)  # and in a small one
    mask = dbo.Participation(None, 4)

    def updated():
        tx = dbo.optim.cd_adam_plus(optax.adamw(0.1), nodes=4, axis_name=None)
        return jax.jit(lambda g: tx.update(g, tx.init(params), params, mask=mask))(
            gradients
        )

    joined = updated()
    count_as_large()
    chex.assert_trees_all_close(updated(), joined, rtol=1e-9, atol=1e-12)
    assert optax.tree.get(joined[1], "skipped").tolist() == [1, 1, 0, 0]
    workers = optax.tree.get(joined[1], "workers")
    assert workers[4].any((1, 2)).tolist() == [False, False, True, True]


MANY = [*SHAPES, *6 * [(5,), (17, 16)]]  # more than a GPU joins or checks one by one


@pytest.mark.parametrize("count", [1, 2, 5, 256, 257])
def test_entries_find_their_leaves(count):
    sizes = np.random.default_rng(0).integers(4, size=count)  # some leaves are empty
    starts, entries = np.int32(sizes.cumsum() - sizes), jnp.arange(sizes.sum() + 3)
    leaf = jax.jit(lambda: jnp.arange(count)[_leaf_of(entries, starts)])()
    np.testing.assert_array_equal(leaf, np.searchsorted(starts, entries, "right") - 1)


def test_the_search_for_leaves_gathers_no_constants():
    """The compiler would compute them for each entry, which takes seconds."""
    program = jax.make_jaxpr(lambda v: _leaf_of(v, np.int32([0, 5, 7])))(jnp.arange(99))
    assert str(program).count(" gather[") == 1  # for the second of two comparisons


def test_a_gpu_finds_a_bad_entry_in_any_leaf(code_of):
    code_of("cuda")
    before = [np.array(a) for a in drawn(len(MANY) + 1, shapes=MANY)]
    after = jax.tree.map(np.copy, before)
    for i, leaf in enumerate(after):  # row i is bad in leaf i, unless that is empty
        leaf[i : i + 1].flat[-1:] = np.inf if i % 2 else np.nan
    wanted = [0 in shape for shape in MANY] + [True]
    assert jax.jit(jax.vmap(_trees.finite))(after).tolist() == wanted
    assert jax.jit(jax.vmap(_trees.stays_finite))(before, after).tolist() == wanted


@pytest.mark.parametrize("chunks", [False, True])
def test_a_gpu_takes_the_steps_of_a_cpu(chunks, count_as_large, code_of):
    """Three workers are left out in the second step, and all of them in the third."""
    mesh, params = dbo.mesh(4), drawn(shapes=MANY)
    steps = [list(map(np.array, drawn(4, seed=t, shapes=MANY))) for t in range(4)]
    steps[1][-1][0, 3, 2], steps[1][0][1, 5] = np.inf, np.nan
    steps[1][4][2] = 1.7e308 * np.sign(steps[1][4][2])  # overflows only when decoded
    steps[2][6][:, 0] = np.nan

    def path():
        count_as_large()
        tx = dbo.optim.cd_adam_plus(optax.adamw(0.1), nodes=4, mesh=mesh, chunks=chunks)
        found, finite = [((), tx.init(params))], dbo.Participation(None, 4)
        update = jax.jit(lambda *given: tx.update(*given, mask=finite))
        for gradients in steps:
            found.append(update(dbo.place(gradients, mesh, 4), found[-1][1], params))
        return jax.device_get(found[1:])

    wanted = path()
    code_of("cuda")
    found = path()
    chex.assert_tree_all_finite(found)
    chex.assert_trees_all_close(found, wanted, rtol=1e-9, atol=1e-12)
    assert [bool(updates[0].any()) for updates, _ in found] == [True, True, False, True]
    first, second = (optax.tree.get(state, "workers")[0] for _, state in found[:2])
    assert (first != second).any(1).tolist() == [False, False, False, True]


def distance(a, b):
    return optax.tree.norm(optax.tree.sub(a, b), squared=True)


PROBLEM = dbo.Problem(
    lambda x, y, batch: distance(y, batch),
    lambda x, y, batch: distance(y, optax.tree.mul(x, batch)),
)
A = dbo.algorithms
METHODS = {
    "cd_adam": lambda **chunks: A.single_level(
        PROBLEM, dbo.optim.cd_adam_plus(optax.adamw(0.1), nodes=4, **chunks)
    ),
    "ef_soba": lambda **chunks: A.ef_soba_plus(PROBLEM, 5, participants=3, **chunks),
    "c2dfb": lambda: A.c2dfb_plus(
        PROBLEM, 5, graph=dbo.topology.ring(4), inner_steps=2
    ),
}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The optimizer sees no mesh")
@pytest.mark.parametrize("name", METHODS)
def test_a_large_model_on_a_mesh_takes_the_steps_of_one_device(
    name, key, count_as_large, code_of
):
    shapes = [(17,), (60, 50)]
    x, y, data = (
        drawn(*n, seed=i, shapes=shapes) for i, n in enumerate([(), (), (4,)])
    )

    def end(method, state, data):
        state, history = dbo.run(method, key, state, data, 4)
        return jax.device_get(state[:2]), history["total_bytes"]

    method = METHODS[name]()
    wanted = end(method, method.init(*dbo.replicate((x, y), 4)), data)
    assert np.abs(wanted[0][1][1][0] - y[1]).max() > 0.01
    count_as_large()
    settings = [(METHODS[name](), dbo.mesh(4, model=2))]
    if name != "c2dfb":
        settings.append((METHODS[name](chunks=True), dbo.mesh(4)))
    for method, mesh in settings:
        found = end(method, dbo.start(method, x, y, mesh, 4), dbo.place(data, mesh))
        chex.assert_trees_all_close(found, wanted, rtol=1e-7, atol=1e-9)
    code_of("cuda")
    count_as_large()
    method, mesh = METHODS[name](), dbo.mesh(4)
    found = end(method, dbo.start(method, x, y, mesh, 4), dbo.place(data, mesh))
    chex.assert_trees_all_close(found, wanted, rtol=1e-7, atol=1e-9)
