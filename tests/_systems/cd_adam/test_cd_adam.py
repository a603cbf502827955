"""CD-Adam: its invariants, its golden toy and its bits."""

import itertools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from tests.reference import server as twin
from tests.reference.gossip import top_k_bytes

TOY = twin.DiagonalToy()
A, C = jnp.asarray(TOY.a), jnp.asarray(TOY.c)
HERE = {"nodes": TOY.n, "axis_name": None}
SIGN = dbo.compressors.sign()
RATE, LONG = 0.03, 2000


def _adaptive(channel, rate):
    return optax.chain(
        dbo.communicate(channel, **HERE),
        dbo.optim.scale_by_amsgrad(),
        optax.scale_by_learning_rate(rate),
    )


METHODS = {
    "uncompressed": lambda rate: _adaptive(dbo.channels.server(), rate),
    "cd_adam": lambda rate: dbo.optim.cd_adam(rate, SIGN, **HERE),
    "ef": lambda rate: _adaptive(dbo.channels.ef14(SIGN, SIGN), rate),
    "naive": lambda rate: _adaptive(dbo.channels.server(SIGN, SIGN), rate),
}
# Squared gradient norms after 10, 50 and 200 steps at a constant rate; the mean of the
# last 50 of 2000 steps with decay.
GOLDEN = {
    "uncompressed": (47.3665415, 2.45952378, 3.64893e-7, 2.5e-29),
    "cd_adam": (48.5609289, 2.08217645, 2.12239e-2, 1.4e-6),
    "ef": (57.5508387, 13.2336814, 0.107327, 6.2e-4),
    "naive": (53.2254799, 39.8086961, 68.9, 68.8),
}


def _norms(tx, steps):
    """Squared norms of the mean gradient after each step."""

    def step(carry, _):
        x, state = carry
        updates, state = tx.update(A * (x[None] - C), state, x)
        slope = (A * ((x + updates)[None] - C)).mean(0)
        return (x + updates, state), slope @ slope

    x = jnp.zeros(TOY.d)
    return jax.lax.scan(step, (x, tx.init(x)), length=steps)[1]


@pytest.mark.filterwarnings("ignore:A server that averages")  # "naive"
@pytest.mark.filterwarnings("ignore::dbojax.BiasWarning")
def test_golden_rows():
    """At a constant rate and with the authors' decay, both in one program."""
    late = {LONG // 2 - 1: 0.1, LONG * 3 // 4 - 1: 0.1}
    decay = optax.piecewise_constant_schedule(RATE, late)

    @jax.jit
    @jax.vmap
    def run(decays):
        def rate(step):
            return jnp.where(decays, decay(step), RATE)

        return {name: _norms(make(rate), LONG) for name, make in METHODS.items()}

    found = jax.device_get(run(jnp.array([False, True])))
    settled = {name: rows[1, -50:].mean() for name, rows in found.items()}
    for name, (tenth, fiftieth, last, end) in GOLDEN.items():
        constant = found[name][0]
        np.testing.assert_allclose(constant[[9, 49]], (tenth, fiftieth), 1e-6)
        assert last / 3 < constant[199] < 3 * last
        assert end / 3 < settled[name] < 3 * end
    assert settled["naive"] > 1e6 * settled["cd_adam"]


def test_the_error_follows_the_change_of_the_gradient():
    """With pi of each vector, on both links, over 4000 random steps."""
    n, d = 4, 50
    channel = dbo.channels.ef21(SIGN, SIGN)

    def pi(v):
        return 1 - jnp.abs(v).sum(-1) ** 2 / (d * (v**2).sum(-1))

    def excess(old, new, memory, moved):
        """Left sides over right sides of both inequalities, at most 1."""
        share = pi(new - memory)
        error, before = ((new - moved) ** 2).sum(-1), ((old - memory) ** 2).sum(-1)
        change = ((new - old) ** 2).sum(-1)
        first = error / (share * ((new - memory) ** 2).sum(-1))
        root = jnp.sqrt(share)
        return jnp.maximum(first, error / (root * before + share / (1 - root) * change))

    def step(carry, key):
        v, state = carry
        kinds, draw = jax.random.split(key)
        size = jnp.exp(3 * jax.random.normal(kinds))
        new = v + size * jax.random.normal(draw, (n, d))
        held, after, _ = channel.send(key, new, state)
        up = excess(v, new, state.workers, after.workers)
        down = excess(state.server, after.server, state.down, after.down)
        apart = jnp.abs(after.server - after.workers.mean(0)).max() / jnp.abs(v).max()
        return (new, after), (up.max(), down, apart, (held == after.down[None]).all())

    @jax.jit
    def run(keys):
        v = jnp.ones((n, d))
        start = channel.send(jax.random.key(0), v, channel.init(0 * v))[1]
        return jax.lax.scan(step, (v, start), keys)[1]

    up, down, apart, same = run(jax.random.split(jax.random.key(1), 4000))
    for worst in (up, down):
        assert float(jnp.nanmax(worst)) <= 1 + 1e-9
        assert int(jnp.isnan(worst).sum()) <= 2  # 0 / 0, where the start is exact
    assert apart.max() < 1e-9  # the server's memory is the mean of the workers'
    assert same.all()


def test_errors_of_a_gradient_at_rest():
    g = np.random.default_rng(0).normal(size=50)
    channel = dbo.channels.ef21(SIGN)

    def step(state, _):
        held, state, _ = channel.send(jax.random.key(0), jnp.asarray(g)[None], state)
        return state, jnp.linalg.norm(g - held[0])

    run = jax.jit(lambda state: jax.lax.scan(step, state, length=60)[1])
    errors = np.asarray(run(channel.init(jnp.zeros((1, 50)))))
    wanted = [3.860614, 0.506834, 0.205504, 0.058947]
    np.testing.assert_allclose(errors[[0, 9, 29, 59]], wanted, rtol=0, atol=1e-6)
    assert (np.diff(errors) < 0).all()


def _convolutions(pairs, size=3):
    return [(size, size, a, b) for a, b in pairs]


def _resnet(*stages):
    """Two blocks a stage, no biases of convolutions, two vectors per normalisation."""
    width = stages[0]
    shapes = [(3, 3, 3, width), (width,), (width,)]
    for wide in stages:
        for entry in (width, wide):
            shapes += _convolutions([(entry, wide), (wide, wide)]) + 4 * [(wide,)]
            if entry != wide:
                shapes += [(1, 1, entry, wide), (wide,), (wide,)]
        width = wide
    return [*shapes, (width, 10), (10,)]


def _vgg16():
    """Convolutions with biases and normalisations, one head."""
    widths = [3] + 2 * [64] + 2 * [128] + 3 * [256] + 6 * [512]
    shapes = _convolutions(itertools.pairwise(widths))
    return shapes + [(w,) for w in widths[1:] for _ in range(3)] + [(512, 10), (10,)]


MODELS = {
    "ResNet-18": (_resnet(64, 128, 256, 512), 11_173_962, 715_133_568, 22_347_988),
    "VGG-16-BN": (_vgg16(), 14_728_266, 942_609_024, 29_456_596),
    "WRN-16-4": (_resnet(64, 128, 256), 2_777_674, 177_771_136, 5_555_412),
}


@pytest.mark.parametrize("model", MODELS)
def test_bits_of_the_models(model):
    shapes, d, dense_bits, sign_bits = MODELS[model]
    assert sum(math.prod(shape) for shape in shapes) == d
    assert (64 * d, 2 * (d + 32)) == (dense_bits, sign_bits)
    params = [jax.ShapeDtypeStruct(shape, jnp.float32) for shape in shapes]

    def traffic(compressor):
        tx = dbo.optim.cd_adam(0.1, compressor, nodes=5)
        return optax.tree.get(jax.eval_shape(tx.init, params), "traffic")

    dense = traffic(dbo.compressors.identity())
    assert 8 * (dense.message + dense.down) == dense_bits
    signs = traffic(SIGN)
    assert signs.message == signs.down == 4 * math.ceil(d / 32) + 4
    assert 0 <= 8 * (signs.message + signs.down) - sign_bits < 2 * 32
    assert signs.total == 5 * (signs.message + signs.down)
    if model == "WRN-16-4":
        layerwise = traffic(dbo.compressors.per_leaf(SIGN))
        words = sum(math.ceil(math.prod(shape) / 32) for shape in shapes)
        assert layerwise.message == 4 * words + 4 * len(shapes)
        k = max(d // 100, 1)
        top = traffic(dbo.compressors.top_k(k))
        assert top.message == top.down == top_k_bytes(k, d, entry=4)


def _amsgrad(gradients, **settings):
    """Updates of our AMSGrad."""
    tx = dbo.optim.scale_by_amsgrad(0.9, 0.99, **settings)

    def step(state, u):
        updates, state = tx.update(u, state)
        return state, updates

    return jax.lax.scan(step, tx.init(gradients[0]), gradients)[1]


@pytest.mark.core
def test_forms_of_amsgrad(key):
    """Without corrections, as in analyses, or corrected before the maximum."""
    sizes = jnp.array([[10.0], [1.0], [0.1]])
    gradients = sizes * jax.random.normal(key, (3, 6))
    theirs, state = optax.scale_by_amsgrad(0.9, 0.99), None

    @jax.jit
    def run(gradients):
        analysed = {"bias_correction": False, "eps_inside_sqrt": True, "eps": 1e-3}
        return (
            _amsgrad(gradients, **analysed),
            _amsgrad(gradients, max_of_corrected=True),
            _amsgrad(gradients),
        )

    plain, corrected, default = run(gradients)
    m, v, largest = np.zeros((3, 6))
    state = theirs.init(gradients[0])
    for t, u in enumerate(np.asarray(gradients)):
        m, v = 0.9 * m + 0.1 * u, 0.99 * v + 0.01 * u**2
        largest = np.maximum(v, largest)
        np.testing.assert_allclose(plain[t], m / np.sqrt(largest + 1e-3), rtol=1e-12)
        wanted, state = theirs.update(jnp.asarray(u), state)
        np.testing.assert_allclose(corrected[t], wanted, rtol=1e-12)
    assert np.abs(corrected - default).max() > 1e-3


def test_options_of_cd_adam(key):
    """Decoupled decay, moving averages of the gradients, and a dense answer."""
    gradients, x = jax.random.normal(key, (3, TOY.n, 6)), jnp.ones(6)

    def run(gradients, **options):
        tx = dbo.optim.cd_adam(0.1, SIGN, **options, **HERE)
        state, found = tx.init(x), []
        for gradient in gradients:
            updates, state = tx.update(gradient, state, x)
            found.append(updates)
        return jnp.stack(found), state[0].channel

    @jax.jit
    def both(gradients):
        average = [gradients[0]]
        for gradient in gradients[1:]:
            average.append(0.7 * average[-1] + 0.3 * gradient)
        return (
            run(gradients)[0] - 0.1 * 0.5 * x[None],
            run(gradients, weight_decay=0.5, decoupled=True)[0],
            run(average)[0],
            run(gradients, momentum=0.3)[0],
            run(gradients, downlink=dbo.compressors.identity())[1],
        )

    decayed, decoupled, averaged, momentum, memories = both(gradients)
    np.testing.assert_allclose(decoupled, decayed, rtol=1e-12)
    np.testing.assert_allclose(momentum, averaged, rtol=1e-12)
    np.testing.assert_allclose(memories.down, memories.server, rtol=1e-14)
