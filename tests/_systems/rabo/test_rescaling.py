"""Rescaled sub-models add up to a right whole model."""

import functools

import chex
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._systems.rabo import rescaling as _rescaling
from dbojax._systems.rabo import rules
from dbojax._systems.rabo.submodels import take

F, KEY = dbo.federated, jax.random.key(0)
STEPS = {"upper_step": 0.1, "lower_step": 0.05}
CAPACITIES, WIDTH = [1, 0.4, 0.4, 0.25, 0.125], 8


def gradients(layers, rows, share, ridge):
    """Differentiate the loss of a rescaled sub-model by hand."""
    first, second, head = layers[0], layers[1] / share**0.5, layers[2] / share
    a = np.tanh(rows[:, 1:] @ first)
    b = np.tanh(a @ second)
    error = 2 * (b @ head - rows[:, :1]) / len(rows)
    at_b = error @ head.T * (1 - b**2)
    at_a = at_b @ second.T * (1 - a**2)
    of_head = b.T @ error + 2 * ridge * head
    return [rows[:, 1:].T @ at_a, a.T @ at_b / share**0.5, of_head / share]


def local_step(values, rows, share, damping):
    """Move the two kernels of x, the head y, and z, as the method's page says."""
    *x, y, z = values
    delta = 0.01 / (np.linalg.norm(z) or 1)
    f = gradients([*x, y], rows, share, 0)
    g, plus, minus = (
        gradients([*x, y + s * delta * z], rows, share, 1) for s in (0, 1, -1)
    )
    d = [own - (p - m) / (2 * delta) for own, p, m in zip(f, plus, minus, strict=True)]
    moves = 0.1 * d[0], 0.1 * d[1], 0.05 * g[2], -0.015 * d[2]
    return [v - damping * share * move for v, move in zip(values, moves, strict=True)]


def windows(capacities, aligned, q, i):
    """Return the units of both hidden layers that client i holds in round q."""
    k, count = int(np.ceil(capacities[i] * WIDTH)), int(np.ceil(1 / capacities[i]))
    turn = q + capacities[:i].count(capacities[i])
    starts = [turn % count * WIDTH // count] * 2
    if not aligned:
        passes = q // int(np.ceil(WIDTH / k))
        starts = [k * (turn + 37 * group * passes % 101) for group in (0, 1)]
    return [(start + np.arange(k)) % WIDTH for start in starts]


def loop(layers, data, present, capacities, aligned):
    values = [*layers, 0 * layers[2]]
    for q, clients in enumerate(present):
        moves, holders = ([0 * v for v in values] for _ in range(2))
        for i in np.flatnonzero(clients):
            a, b = windows(capacities, aligned, q, i)
            held = np.s_[:, a], np.ix_(a, b), b, b
            own = [v[index] for v, index in zip(values, held, strict=True)]
            for _ in range(2):
                own = local_step(
                    own, data[i], len(a) / WIDTH, min(1, 4 * capacities[i]) ** 2
                )
            for j, index in enumerate(held):
                moves[j][index] += own[j] - values[j][index]
                holders[j][index] += 1
        for j in range(4):
            values[j] = values[j] + moves[j] / np.maximum(holders[j], 1)
    return values


@pytest.mark.core
@pytest.mark.parametrize(
    ("order", "extracted", "capacities", "aligned"),
    [
        ("io", True, CAPACITIES, True),
        ("oi", False, CAPACITIES, True),
        ("io", True, [1] + [0.25] * 18, True),
        ("io", True, [1] + [0.25] * 19, False),
    ],
    ids=["io", "oi", "one of 19", "one of 20"],
)
def test_rafbo_plus_equals_its_loop(order, extracted, capacities, aligned):
    def stored(tree):
        return jax.tree.map(lambda a: a if order == "io" else a.T, tree)

    def upper(x, y, rows):
        (first, second), head = stored((x, y))
        hidden = jnp.tanh(jnp.tanh(rows[:, 1:] @ first) @ second)
        return jnp.mean((hidden @ head - rows[:, :1]) ** 2)

    rng = np.random.default_rng(0)
    layers = [rng.normal(size=s) / 3 for s in ((3, WIDTH), (WIDTH, WIDTH), (WIDTH, 1))]
    n = len(capacities)
    data, present = rng.normal(size=(n, 6, 4)), rng.random((10, n)) < 0.8
    method = F.rafbo_plus(
        dbo.Problem(upper, lambda x, y, b: upper(x, y, b) + jnp.sum(y**2)),
        capacities=capacities,
        labels=(["_ a", "a b"], "b _") if order == "io" else (["a _", "b a"], "_ b"),
        rescale=order,
        extracted=extracted,
        local_steps=2,
        **STEPS,
    )

    def step(state, mask):
        return method.step(KEY, state, data, mask=dbo.Participation(mask, n))[0], ()

    start = method.init(*dbo.replicate(stored((layers[:2], layers[2])), 1))
    end = stored(dbo.node_mean(jax.lax.scan(step, start, present)[0][:3]))
    expected = loop(layers, data, present, capacities, aligned)
    chex.assert_trees_all_close(jax.tree.leaves(end), expected)


@pytest.mark.parametrize(
    ("capacities", "aligned", "meet"),
    [
        ([0.25] * 37 + [1] * 2, None, False),
        ([0.25] * 38 + [1] * 2, None, True),
        ([0.25] * 57 + [1] * 3, None, True),
        ([0.25] * 10 + [0.9] * 9 + [1], None, True),
        ([0.25] * 39 + [1], True, False),
    ],
)
def test_the_share_of_full_clients_chooses_the_windows(capacities, aligned, meet):
    y = [jnp.ones(shape) for shape in ((2, 8), (8, 8), (8, 1))]
    labels = None, ["_ a", "a b", "b _"]
    rule = _rescaling.default_rule(labels, True, capacities, aligned)
    fleet = F.fleet(F.layout((), y, labels), capacities, rule)
    _, masks = jax.vmap(lambda q: F.mask(fleet, q, 0, (), y))(jnp.arange(96))
    assert masks[1].any(0).mean() == (1 if meet else 1 / 4)


def test_a_fleet_without_a_full_client_is_refused():
    method = F.rafbo_plus(
        dbo.Problem(*[lambda x, y, b: optax.tree.norm((x, y))] * 2),
        capacities=[0.5] + [0.25] * 39,
        labels=(None, ["_ a", "a b", "b _"]),
        rescale="io",
        **STEPS,
    )
    with pytest.raises(ValueError, match="shrink the model to the largest client"):
        method.init(jnp.ones(1), [jnp.ones((1, 8, 8))] * 3)


def test_without_alignment_all_kernels_get_the_full_factor_and_all_tiles_meet():
    y = [jnp.ones(shape) for shape in ((2, 8), (8, 8), (8, 1))]
    labels, capacities = (None, ["_ a", "a b", "b _"]), [1, 0.25]
    rule = _rescaling.default_rule(labels, True, capacities, aligned=False)
    fleet = F.fleet(F.layout((), y, labels), capacities, rule)
    values, steps = _rescaling.factors(fleet, fleet.levels[1], True, aligned=False)
    assert (values.y, steps.y) == ([1, 4, 4], [1 / 4, 1 / 16, 1 / 4])
    _, masks = jax.vmap(lambda q: F.mask(fleet, q, 1, (), y))(jnp.arange(96))
    assert masks[1].any(0).all()


def test_a_deep_sub_model_starts_with_the_variance_of_the_whole():
    rng, labels = np.random.default_rng(0), ["_ a", "a b", "b c", "c d", "d e", "e _"]
    kernels = list(rng.normal(size=(6, 400, 400)) / 20)
    fleet = F.fleet(F.layout((), kernels, (None, labels)), [1, 0.25])
    values, _ = _rescaling.factors(fleet, fleet.levels[1], True)
    h = rng.normal(size=(50, 400))
    for kernel, factor in zip(kernels[:5], values.y[:5], strict=True):
        h = factor * h @ kernel[: h.shape[1], :100]
    assert h.var() == pytest.approx(1, rel=0.3)


def assert_half_equals_whole(apply, params, labels, rescale=True, inner=()):
    """A network whose units are two copies of one half equals that half, rescaled.

    The kernels of the ``inner`` layers get only the square root of that factor.
    """

    def completed(path, a):
        name = jax.tree_util.keystr(path)
        return a * 2**0.5 if any(f"'{n}']['kernel" in name for n in inner) else a

    rng = np.random.default_rng(0)
    params = jax.tree.map(lambda a: 0.4 * rng.normal(size=a.shape), params)
    fleet = F.fleet(F.layout((), params, (None, labels)), [1, 0.5])
    units, (values, _) = (
        fleet.layout.units,
        _rescaling.factors(fleet, fleet.levels[1], rescale),
    )

    @jax.jit
    def outputs(params):
        kept = (
            {g: np.arange(n // d) % (n // 2) for g, n in units.items()} for d in (1, 2)
        )
        whole, half = (take(labels, units, own, params) for own in kept)
        half = jax.tree.map_with_path(completed, half)
        return apply(whole), apply(_rescaling.multiplied(values, "y", half))

    np.testing.assert_allclose(*outputs(params), atol=1e-6)


class Attending(nn.Module):
    @nn.compact
    def __call__(self, tokens):
        h = nn.Dense(16)(tokens)
        h += nn.MultiHeadDotProductAttention(4, qkv_features=16)(nn.LayerNorm()(h))
        return nn.Dense(1)(nn.relu(nn.Dense(16)(h)).mean(1))


def test_each_sum_over_hidden_units_is_rescaled():
    a = np.random.default_rng(1).normal(size=(2, 4, 4))
    convolving = nn.Sequential([nn.Conv(4, (2,)), nn.relu, nn.Conv(3, (2,))])
    for module, inner in (
        (Attending(), ("query", "key", "value", "out", "Dense_2")),
        (convolving, ()),
        (dbo.models.MLP((4, 6), 2), ()),
        (nn.MultiHeadDotProductAttention(2), ()),
    ):
        model = dbo.models.from_flax(module, a)
        apply = functools.partial(lambda y, model: model.apply(y, a), model=model)
        assert_half_equals_whole(apply, model.params, model.labels(), inner=inner)
    for order, kernel in ("io", "_ h"), ("oi", "h _"):  # a vector as the output layer

        def apply(y, order=order):
            return (
                jnp.tanh(jnp.einsum(f"...i,{order}", a, y[0]) + y[1][None, None]) @ y[2]
            )

        params, rescale = [a[0], a[0, 0], a[0, 0]], (None, [order, order, "i"])
        assert_half_equals_whole(apply, params, [kernel, "h", "h"], rescale)


@pytest.mark.parametrize("capacity", [0.25, 0.3, 0.75])
def test_tiles_hold_all_units_equally_often_and_meet(capacity):
    x, y = jnp.ones((12, 12)), jnp.ones(12)
    fleet = F.fleet(F.layout(x, y, ("a b", "a")), [1, capacity], rules.tiles)
    pairs, units = jax.vmap(lambda q: F.mask(fleet, q, 1, x, y))(jnp.arange(96))
    assert pairs.any(0).all()
    assert len(set(units.sum(0).tolist())) == 1


@pytest.mark.parametrize(("capacity", "count"), [(1 / 3, 3), (0.3, 4), (0.75, 2)])
def test_layers_of_unequal_widths_have_a_few_sub_networks_that_hold_all_units(
    capacity, count
):
    y = [jnp.ones(shape) for shape in ((2, 13), (13, 20), (20, 1))]
    labels, capacities = (None, ["_ a", "a b", "b _"]), [1, capacity, 0.1]
    rule = _rescaling.default_rule(labels, True, capacities)
    fleet = F.fleet(F.layout((), y, labels), capacities, rule)
    _, masks = jax.vmap(lambda q: F.mask(fleet, q, 1, (), y))(jnp.arange(96))
    first, between, last = map(np.asarray, masks)
    assert len(np.unique(between, axis=0)) == count
    assert first[:count].any(0).all()
    assert last[:count].any(0).all()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["rabo", "simfbo"])
def test_the_labels_of_a_model_rescale_by_default(name, key):
    inputs = jax.random.normal(key, (2, 3, 4))
    model = dbo.models.from_flax(dbo.models.MLP((4,), 1), inputs[0])

    def fit(x, y, rows):
        return jnp.mean((model.apply(y, rows) - x) ** 2)

    start, labels = (jnp.ones(()), model.params), (None, model.labels())
    clients = {"capacities": [1, 0.5], "labels": labels}
    if "ra" not in name:
        clients = {"channel": F.channel(F.fleet(F.layout(*start, labels), [1, 0.5]))}

    def program(**rescale):
        method = getattr(F, name)(dbo.Problem(fit, fit), **clients, **STEPS, **rescale)
        state = jax.eval_shape(method.init, *dbo.replicate(start, 1))
        return str(jax.make_jaxpr(method.step)(key, state, inputs))

    assert program() == program(rescale="io") != program(rescale=False)


@pytest.mark.parametrize("make", [F.simfbo, F.fednest])
def test_a_fleet_with_labels_of_a_user_needs_rescale(make):
    problem = dbo.Problem(*[lambda x, y, b: optax.tree.norm((x, y))] * 2)
    layout = F.layout(jnp.ones(()), [jnp.ones((4, 4))] * 2, (None, ["h _", "_ h"]))
    with pytest.raises(ValueError, match='`rescale="oi"` for'):
        make(problem, channel=F.channel(F.fleet(layout, [1, 0.5])), **STEPS)
    make(problem, channel=F.channel(F.fleet(layout, [1, 1])), **STEPS)
    make(problem, channel=F.channel(F.fleet(layout, [1, 0.5], F.static())), **STEPS)


def test_what_the_labels_leave_open_is_said():
    problem = dbo.Problem(*[lambda x, y, b: optax.tree.norm((x, y))] * 2)
    build = functools.partial(F.rafbo_plus, problem, capacities=[1, 0.5], **STEPS)
    own, start = ["h _", "_ h"], (jnp.ones(1), [jnp.ones((1, 4, 4))] * 2)
    with pytest.raises(ValueError, match='`rescale="oi"` for'):
        build(labels=(None, own))
    with pytest.raises(ValueError, match="if only y holds weights"):
        build(labels=(own, own))
    with pytest.raises(ValueError, match="No kernel sums over the units"):
        build(labels=("_ h", "h"))
    build(labels=("feature", "feature _"))
    for silent in {"rescale": False}, {"rule": F.static()}, {"capacities": [1, 1]}:
        build(labels=(None, own), **silent).init(*start)
    for wrong in "y", (True,), (False, {"a": True}), 2:
        with pytest.raises(ValueError, match="`rescale` must be"):
            build(labels=(None, own), rescale=wrong).init(*start)
    with pytest.raises(ValueError, match="Omit `rescale`"):
        build(labels=(None, own), rescale=True, keep=True).init(*start)
    with pytest.raises(ValueError, match="round the 40 distinct capacities"):
        F.fleet(F.coordinates(*jnp.ones((2, 4))), np.linspace(0.1, 1, 40), None, 10)
    gated = nn.Sequential([nn.Dense(32), nn.glu, nn.Dense(3)])
    with pytest.warns(UserWarning, match="No units can be pruned"):
        dbo.models.from_flax(gated, jnp.ones((5, 6))).labels()
