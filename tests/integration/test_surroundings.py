"""Copies, wrappers and other libraries change nothing; see also `equivalent.py`."""

import gc
import weakref

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import dbojax as dbo
from tests.helpers.pairings import PROBLEM, composed
from tests.integration.equivalent import copied, forwarding

A, C, H = dbo.algorithms, dbo.channels, dbo.hypergradients
Q, S = dbo.compressors, dbo.strategies
SHARED, V = S.allreduce(C.server(), optax.sgd(0.1)), np.arange(4.0)[:, None]


def test_pickled_parts_count_the_same_bytes(key):
    v = np.zeros((100, 3))
    method = composed(SHARED, participants=5)
    for each in method, copied(method), composed(copied(SHARED), participants=5):
        _, metrics = jax.eval_shape(each.step, key, jax.eval_shape(each.init, v, v), v)
        assert metrics.traffic.total == 5 * 2 * 3 * v[0].nbytes
    for compressor in Q.identity(), Q.blockwise():
        assert copied(compressor) is compressor
    tx = dbo.optim.cd_adam_plus(optax.adam(0.1), nodes=4, axis_name=None)
    assert jax.eval_shape(copied(tx).init, v) == jax.eval_shape(tx.init, v)
    solver = copied(H.black_box(lambda x, batch: 2 * x))
    assert solver(key, jnp.ones(()), jnp.ones(()), None) == 2


def test_a_run_keeps_rows_that_the_user_made_unequal(key):
    method = composed(SHARED, local_steps=2, participants=2)
    state = method.init(0 * V, 0 * V)._replace(y=V)
    ends = (dbo.run(m, key, state, V, 3)[0] for m in (method, forwarding(method, [1])))
    chex.assert_trees_all_close(*ends, atol=1e-12)


def test_every_runner_gives_the_rounds_of_a_wrapped_step_their_batches(key):
    class Seen(Exception):
        pass

    def spying(method):
        def step(key, state, batch):
            raise Seen(jax.tree.leaves(batch.inner)[0].shape)

        return method._replace(step=step)

    def sampler(key, step):
        return jax.random.normal(jax.random.fold_in(key, step), (2, 4, 1))

    def warned():
        return pytest.warns(UserWarning, match="wrapper of `step`")

    local = composed(SHARED, local_steps=3)
    for method, shape in (
        (dbo.sweep(lambda _: spying(local), [0, 1]), "3, 4, 1"),
        (spying(dbo.sweep(lambda _: local, [0, 1])), "2, 3, 4, 1"),
    ):
        with warned(), pytest.raises(Seen, match=shape):
            dbo.run(method, key, method.init(*np.zeros((2, 2, 4, 1))), sampler, 1)
    phases = A.Phase(y=SHARED, z=SHARED, times=3), A.Phase(x=SHARED)
    for method in local, A.compose(PROBLEM, dbo.oracles.soba(PROBLEM), *phases):
        options = {"method": lambda _, m=method: spying(m), "batch_size": 2}
        with warned(), pytest.raises(Seen, match="3, 4, 2"):
            dbo.minimize(PROBLEM, 0.0, 0.0, np.ones((4, 5)), steps=1, **options)


def test_a_wrapped_oracle_gives_the_true_loss_of_maml_or_says_why_not():
    problem = dbo.Problem(*[lambda x, y, target: (y - target) ** 2] * 2)
    inner = H.descent(problem, optax.sgd(0.25), 1, lambda key, x, y: x)
    plain = dbo.oracles.from_hypergradient(H.reverse(problem, inner))

    def true_loss(oracle):
        own = S.diffusion_cta(C.local(), optax.sgd(1.0))
        method = composed(SHARED, own, oracle=oracle, problem=problem)
        measure = dbo.true_scores(problem, method, jnp.array([1.0, 3.0]))
        return measure(method.init(jnp.full(2, 6.0), jnp.zeros(2)))["true_loss"]

    with pytest.warns(UserWarning, match="dbo.Traits.of"):
        assert np.isnan(true_loss(wrapper := forwarding(plain, [0, 1])))
    assert true_loss(dbo.Traits.of(plain).on(wrapper)) == pytest.approx(4.25)


def test_a_sweep_prints_as_its_call_and_is_freed_with_its_holder():
    class Study:
        def build(self, rate):
            return composed(SHARED)

    study = Study()
    study.method = dbo.sweep(study.build, np.ones(2))
    assert repr(study.method) == "sweep(<build>, float64[2])"
    study = weakref.ref(study)
    gc.collect()
    assert study() is None


def test_ef_soba_plus_traces_under_the_default_kind_of_mesh(key):
    method, v = A.ef_soba_plus(PROBLEM, steps=20), np.zeros((4, 6))
    with jax.set_mesh(jax.make_mesh((1,), ("data",))):
        state, _ = jax.eval_shape(lambda: method.step(key, method.init(v, v), v))
    assert state.x.shape == v.shape


@pytest.mark.parametrize("chunks", [False, True])
def test_an_annotated_nnx_model_gets_the_updates_of_its_arrays(chunks):
    mesh = dbo.mesh(2, model=4)
    tx = dbo.optim.cd_adam_plus(optax.adam(0.1), nodes=2, mesh=mesh, chunks=chunks)
    by_rows = nnx.with_partitioning(nnx.initializers.ones, ("model", None))
    with jax.set_mesh(mesh):
        model = nnx.Linear(64, 32, kernel_init=by_rows, rngs=nnx.Rngs(0))
        optimizer, params = nnx.Optimizer(model, tx, wrt=nnx.Param), nnx.state(model)
        gradients = jax.tree.map(lambda a: jnp.stack([a + 1, a + 2]), params)
        updates, state = jax.jit(tx.update)(gradients, start := tx.init(params), params)
        assert jax.tree.structure(state) == jax.tree.structure(start)
        expected = optax.apply_updates(params, updates)
        nnx.jit(lambda o, m: o.update(m, gradients))(optimizer, model)
    assert np.mean(np.asarray(model.kernel)) < 0.95
    chex.assert_trees_all_close(nnx.state(model), expected, atol=1e-6)


def test_a_state_continues_with_a_sparser_compressor_as_the_error_says():
    first, later = (
        dbo.communicate(C.ef14(Q.top_k(k)), nodes=4, axis_name=None) for k in (16, 4)
    )
    params, gradients = jnp.zeros(64), jnp.ones((4, 64))
    _, state = jax.jit(first.update)(gradients, first.init(params), params)
    with pytest.raises(ValueError, match=r"another compressor.*dbo.migrate"):
        later.update(gradients, state, params)
    state = dbo.migrate(state, later.init(params))
    updates, _ = jax.jit(later.update)(gradients, state, params)
    assert updates[updates != 0].tolist() == [2] * 4  # with the kept residual


def test_run_says_how_to_debug_without_jit(key):
    with (
        jax.disable_jit(),
        pytest.raises(ValueError, match=r"`method\.step` in a loop"),
    ):
        dbo.run(lambda key, state, batch: (state + 2, {}), key, 0.0, None, 3)
