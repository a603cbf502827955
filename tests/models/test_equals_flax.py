"""With a key, a model computes flax's training; without one, its evaluation."""

import chex
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

import dbojax as dbo

KINDS = pytest.mark.parametrize("kind", ["linen", "nnx"])
ROWS = np.random.default_rng(0).normal(1, 2, (32, 4)).astype(np.float32)
ONES = np.ones((1, 64), np.float32)


def masks(outputs):
    """Count the different dropout masks along the last axis."""
    return len({tuple(row == 0) for row in np.array(outputs).reshape(-1, 64)})


def draws(model, inputs):
    """Return the outputs for three keys, of which the first two are equal."""
    apply = jax.jit(lambda key: model.apply(model.params, inputs, key=key))
    first, again, other = (apply(jax.random.key(seed)) for seed in (0, 0, 1))
    np.testing.assert_array_equal(first, again)
    return np.stack([first, other])


def drop_rows(key, h):
    return h * jax.random.bernoulli(key, 0.5, (len(h), 1)) / 0.5


class Cell(nn.RNNCellBase):
    stream: str
    num_feature_axes = 1

    @nn.compact
    def __call__(self, carry, h):
        dropout = nn.Dropout(0.5, deterministic=False, rng_collection=self.stream)
        return carry, dropout(nn.Dense(64)(h))

    @nn.nowrap
    def initialize_carry(self, key, shape):
        return jnp.zeros(())


@pytest.mark.parametrize(
    ("stream", "is_split"), [("dropout", True), ("noise", True), ("noise", False)]
)
def test_a_linen_scan_splits_the_streams_that_it_names(stream, is_split):
    module = nn.RNN(Cell(stream), split_rngs={"params": False, stream: is_split})
    inputs = ROWS[None, :5]
    found = draws(model := dbo.models.from_flax(module, inputs), inputs)
    rngs = {stream: jax.random.key(0)}
    by_flax = module.apply({"params": model.params}, inputs, rngs=rngs)
    assert masks(found) == 2 * masks(by_flax) == (10 if is_split else 2)
    if stream == "dropout":
        np.testing.assert_allclose(found[0], by_flax, atol=1e-5)


def test_linen_streams_are_independent():
    class Noise(nn.Module):
        @nn.compact
        def __call__(self, h):
            keys = map(self.make_rng, ("params", "dropout", "a", "b"))
            h = nn.Dense(64)(h)
            return jnp.stack([h * jax.random.bernoulli(k, 0.5, h.shape) for k in keys])

    assert masks(draws(dbo.models.from_flax(Noise(), ONES), ONES)) == 8


@pytest.mark.parametrize("is_given", [False, True])
def test_nnx_dropout_gets_its_stream_in_the_call(is_given):
    module = nnx.Sequential(nnx.Linear(64, 64, rngs=nnx.Rngs(0)), nnx.Dropout(0.5))
    rngs = nnx.Rngs(dropout=0)
    model = dbo.models.from_flax(module, ONES, **({"rngs": rngs} if is_given else {}))
    assert masks(draws(model, ONES)) == 2
    assert rngs.dropout.count[...] == 0
    module.eval()
    np.testing.assert_allclose(model.apply(model.params, ONES), module(ONES))


def test_scanned_nnx_layers_get_their_streams_in_the_call():
    class Stack(nnx.Module):
        def __init__(self):
            self.layers = nnx.vmap(
                lambda rngs: nnx.Sequential(
                    nnx.Linear(64, 64, rngs=rngs), nnx.Dropout(0.5)
                )
            )(nnx.Rngs(0).split(3))

        def __call__(self, h, rngs):
            scan = nnx.scan(in_axes=(0, 0), out_axes=0)
            return scan(lambda f, rngs: f(h, rngs=rngs))(self.layers, rngs.split(3))

    model = dbo.models.from_flax(Stack(), ONES, rngs=nnx.Rngs(0))
    assert masks(draws(model, ONES)) == 6


class DropPath(nn.Module):
    deterministic: bool | None = None

    def __call__(self, h, deterministic=None):
        if nn.merge_param("deterministic", self.deterministic, deterministic):
            return h
        return drop_rows(self.make_rng("drop_path"), h)


class LinenBlock(nn.Module):
    """One flag selects the modes of stochastic depth and of batch normalization."""

    @nn.compact
    def __call__(self, h, deterministic, drops=True):
        branch = nn.BatchNorm(deterministic)(nn.Dense(4)(h))
        if drops:
            branch = DropPath(deterministic)(DropPath()(branch, deterministic))
        return h + branch


def test_linen_stochastic_depth_needs_a_key_and_normalization_keeps_its_mode():
    model = dbo.models.from_flax(LinenBlock(), ROWS, deterministic=False)
    variables = model.merge(model.params, ROWS)
    wanted = LinenBlock().apply(variables, ROWS, deterministic=True)
    np.testing.assert_allclose(model.apply(model.params, ROWS), wanted, atol=1e-3)
    np.testing.assert_allclose(np.std(wanted - ROWS, axis=0), 1, rtol=1e-3)
    assert 0.5 < (draws(model, ROWS) == ROWS).mean() < 1


def test_a_linen_layer_without_a_switch_asks_for_a_key_but_merges():
    class Block(nn.Module):
        @nn.compact
        def __call__(self, h):
            return drop_rows(self.make_rng("dropout"), nn.BatchNorm(False)(h))

    model = dbo.models.from_flax(nn.Sequential([Block()]), ROWS)
    with pytest.raises(ValueError, match=r"`layers_0` draws random.*Pass `key`"):
        model.apply(model.params, ROWS)
    found = jax.tree.leaves(model.merge(model.params, ROWS)["batch_stats"])
    np.testing.assert_allclose(found, (ROWS.mean(0), ROWS.var(0)), rtol=1e-4)


class NnxBlock(nnx.Module):
    def __init__(self, rngs):
        self.norm, self.rngs = nnx.BatchNorm(4, rngs=rngs), rngs.fork()
        self.deterministic = False

    def __call__(self, h):
        branch = self.norm(h)
        return h + (branch if self.deterministic else drop_rows(self.rngs(), branch))


class ViewedBlock(NnxBlock):
    def __init__(self, rngs):
        super().__init__(rngs)
        del self.deterministic
        self.drops = True

    def set_view(self, deterministic=None):
        self.drops = not deterministic

    def __call__(self, h):
        return h + (
            drop_rows(self.rngs(), self.norm(h)) if self.drops else self.norm(h)
        )


@pytest.mark.parametrize("block", [NnxBlock, ViewedBlock])
def test_nnx_stochastic_depth_needs_a_key_and_normalization_keeps_its_mode(block):
    module = block(nnx.Rngs(0))
    model = dbo.models.from_flax(module, ROWS)
    found = model.apply(model.params, ROWS)
    np.testing.assert_allclose(found, ROWS + module.norm(ROWS), atol=1e-5)
    assert 0.25 < (draws(model, ROWS) == ROWS).mean() < 0.75


class LinenShared(nn.Module):
    """Normalizes each slice of axis 0 by one layer, as towers or time steps do."""

    scans: bool

    @nn.compact
    def __call__(self, slices):
        norm = nn.BatchNorm(False, momentum=0.9)
        if not self.scans:
            return [norm(h) for h in slices]
        scan = nn.scan(
            lambda norm, carry, h: (carry, norm(h)),
            variable_broadcast="params",
            variable_carry="batch_stats",
            split_rngs={"params": False},
        )
        return norm(slices[0]) if self.is_initializing() else scan(norm, (), slices)[1]


class NnxShared(nnx.Module):
    def __init__(self, scans):
        self.norm = nnx.BatchNorm(4, momentum=0.9, rngs=nnx.Rngs(0))
        self.scans, self.deterministic = scans, False

    def __call__(self, slices):
        def step(norm, h):
            return norm, norm(h, use_running_average=self.deterministic)

        if self.scans:
            return nnx.scan(step)(self.norm, slices)[1]
        return [step(self.norm, h)[1] for h in slices]


def trained(module, params, inputs, steps):
    """Return what flax's own training makes of the state, at fixed parameters."""
    if isinstance(module, nn.Module):
        variables = module.init(jax.random.key(0), inputs) | {"params": params}

        def step(_, variables):
            return variables | module.apply(variables, inputs, mutable="batch_stats")[1]

        return jax.lax.fori_loop(0, steps, step, variables)
    graph, stats, others = nnx.split(module, nnx.BatchStat, ...)

    def nnx_step(_, stats):
        own = nnx.merge(graph, stats, others, copy=True)
        nnx.update(own, params)
        own(inputs)
        return nnx.state(own, nnx.BatchStat)

    own = nnx.merge(
        graph, jax.lax.fori_loop(0, steps, nnx_step, stats), others, copy=True
    )
    nnx.update(own, params)
    return own


@pytest.mark.parametrize("scans", [False, True])
@pytest.mark.parametrize("shared", [LinenShared, NnxShared])
def test_a_shared_batch_normalization_averages_all_its_calls(shared, scans):
    module, slices = shared(scans), np.stack([1e5 * ROWS + 1e5, ROWS])

    @jax.jit
    def merged(slices):
        model = dbo.models.from_flax(module, slices[:, :2])
        return model.params, model.merge(model.params, slices)

    params, found = merged(slices)
    wanted = trained(module, params, slices, 100)
    chex.assert_trees_all_close(*map(jax.tree.leaves, (found, wanted)), rtol=1e-4)


class LinenSpectral(nn.Module):
    @nn.compact
    def __call__(self, h, train=True):
        return nn.SpectralNorm(nn.Dense(16, use_bias=False))(h, update_stats=train)


@KINDS
def test_spectral_normalization_has_converged_in_training_and_after_merge(kind):
    module, eye = LinenSpectral(), np.eye(16, dtype=np.float32)
    if kind == "nnx":
        layer = nnx.Linear(16, 16, use_bias=False, rngs=nnx.Rngs(0))
        module = nnx.SpectralNorm(layer, rngs=nnx.Rngs(0))
    model = dbo.models.from_flax(module, eye)
    kernel = jnp.diag(jnp.linspace(1, 2, 16, dtype=jnp.float32).at[3].set(2.5))
    params = jax.tree.map(lambda _: kernel, model.params)

    def evaluate(merged):
        if kind == "linen":
            return module.apply(merged, eye, train=False)
        assert merged.n_steps == 1
        return merged(eye, update_stats=False)

    wanted = evaluate(trained(module, params, eye, 100))
    np.testing.assert_allclose(model.apply(params, eye), wanted, atol=1e-4)
    np.testing.assert_allclose(evaluate(model.merge(params)), wanted, atol=1e-4)
    np.testing.assert_allclose(evaluate(model.merge(params, eye)), wanted, atol=1e-4)


class Layer(nn.Module):
    deterministic: bool

    @nn.compact
    def __call__(self, h, _):
        branch = nn.SpectralNorm(nn.Dense(4))(h, update_stats=not self.deterministic)
        branch = nn.Dropout(0.1)(
            nn.BatchNorm()(branch, self.deterministic), self.deterministic
        )
        return h + DropPath(self.deterministic)(branch), None


class LinenStack(nn.Module):
    @nn.compact
    def __call__(self, h, deterministic=False):
        layers = nn.scan(
            nn.remat(Layer),
            variable_axes={"params": 0, "batch_stats": 0},
            split_rngs={"params": True, "dropout": True, "drop_path": True},
            length=2,
        )
        return layers(deterministic)(h, None)[0]


class NnxStack(nnx.Module):
    def __init__(self):
        def layer(rngs):
            dense = nnx.SpectralNorm(nnx.Linear(4, 4, rngs=rngs), rngs=rngs)
            return nnx.Sequential(dense, NnxBlock(rngs), nnx.Dropout(0.1, rngs=rngs))

        self.layers = nnx.vmap(layer)(nnx.Rngs(0).split(2))

    def __call__(self, h):
        return nnx.scan(lambda h, layer: (layer(h), None))(h, self.layers)[0]


@pytest.mark.parametrize("stack", [LinenStack, NnxStack])
def test_scanned_layers_evaluate_in_flax_as_they_were_trained(stack):
    model = dbo.models.from_flax(stack(), ROWS)
    merged = model.merge(model.params, ROWS)
    if stack is LinenStack:
        wanted = LinenStack().apply(merged, ROWS, deterministic=True)
    else:
        merged.eval()
        wanted = merged(ROWS)
    np.testing.assert_allclose(model.apply(model.params, ROWS), wanted, atol=1e-3)
    assert not np.allclose(*draws(model, ROWS))


def test_a_flag_keeps_the_mode_of_a_shared_normalization_in_half_precision():
    class Tower(nn.Module):
        norm: nn.Module

        def __call__(self, h, deterministic=False):
            return self.norm(h, deterministic)

    class Towers(nn.Module):
        @nn.compact
        def __call__(self, h):
            norm = nn.BatchNorm(param_dtype=h.dtype, force_float32_reductions=False)
            return Tower(norm)(h), Tower(norm)(3 * h)

    inputs = ROWS.astype(jnp.bfloat16)
    model = dbo.models.from_flax(Towers(), inputs)
    found = jax.tree.leaves(model.merge(model.params, inputs)["batch_stats"])
    np.testing.assert_allclose(found, (2 * ROWS.mean(0), 5 * ROWS.var(0)), rtol=0.03)


def test_merge_names_a_statistic_that_it_cannot_compute():
    class Peak(nnx.Module):
        def __init__(self):
            self.scale, self.peak = nnx.Param(jnp.ones(())), nnx.BatchStat(jnp.ones(()))

        def __call__(self, h):
            self.peak[...] = 0.9 * self.peak[...] + 0.1 * h.max()
            return self.scale * h

    model = dbo.models.from_flax(Peak(), ROWS)
    with pytest.raises(ValueError, match=r"updates `peak`.*Pass `statistics`"):
        model.merge(model.params, ROWS)
    assert model.merge(model.params, statistics={"peak": 3.0}).peak.get_value() == 3
