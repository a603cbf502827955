"""Sub-models: cutting them out, the rules that select units, fleets and coverage."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax._systems.rabo.coverage import counts, smallest
from dbojax._systems.rabo.rules import Group, _HeldGroup, default_stride
from dbojax._systems.rabo.submodels import draw, put, take, unit_scores

F = dbo.federated
UNITS = {"a": 3, "b": 4}
LABELS = {"matrix": "a b", "blocks": "b _", "vector": "a", "whole": "_", "scalar": ""}
SHAPES = {"matrix": (3, 4), "blocks": (8, 2), "vector": (3,), "whole": (5,)}
KEPT = {"a": np.array([2, 0]), "b": np.array([3, 1])}


def variable(seed):
    rng = np.random.default_rng(seed)
    return {name: rng.normal(size=SHAPES.get(name, ())) for name in LABELS}


def test_take_reads_the_kept_units_and_put_is_its_adjoint():
    v = variable(0)
    part = take(LABELS, UNITS, KEPT, v)
    np.testing.assert_array_equal(part["matrix"], v["matrix"][np.ix_([2, 0], [3, 1])])
    # Two blocks of four units each: the units come fastest.
    np.testing.assert_array_equal(part["blocks"], v["blocks"][[3, 1, 7, 5]])
    np.testing.assert_array_equal(part["vector"], v["vector"][[2, 0]])
    np.testing.assert_array_equal(part["whole"], v["whole"])
    only_b = take("a b", UNITS, {"b": np.array([1])}, v["matrix"])
    np.testing.assert_array_equal(only_b, v["matrix"][:, [1]])
    other = jax.tree.map(lambda a: np.cos(a) + 1, part)
    back = put(LABELS, UNITS, KEPT, other)
    jax.tree.map(np.testing.assert_array_equal, take(LABELS, UNITS, KEPT, back), other)
    left = sum(np.vdot(part[name], other[name]) for name in LABELS)
    assert np.isclose(left, sum(np.vdot(v[name], back[name]) for name in LABELS))


def test_counts_equal_a_loop_over_dense_masks():
    rng = np.random.default_rng(1)
    marks = {
        g: rng.integers(0, 2, (7, size)).astype(float) for g, size in UNITS.items()
    }
    found = jax.jit(functools.partial(counts, LABELS, UNITS))(marks, variable(0))
    wanted = {name: np.zeros(SHAPES.get(name, ()), int) for name in LABELS}
    for client in range(7):
        a, b = marks["a"][client], marks["b"][client]
        wanted["matrix"] += np.outer(a, b).astype(int)
        wanted["blocks"] += np.tile(b, 2).astype(int)[:, None]
        wanted["vector"] += a.astype(int)
        wanted["whole"] += 1
        wanted["scalar"] += 1
    jax.tree.map(np.testing.assert_array_equal, found, wanted)
    assert smallest(found) == min(leaf.min() for leaf in wanted.values())


def test_scores_are_the_norms_of_what_belongs_to_a_unit():
    rng = np.random.default_rng(0)
    x = {"kernel": rng.normal(size=(3, 4)), "bias": rng.normal(size=4)}
    y = rng.normal(size=(8, 2))
    layout = F.layout(x, y, ({"kernel": "_ h", "bias": "h"}, "h _"))
    squares = (x["kernel"] ** 2).sum(0) + x["bias"] ** 2
    squares += (y**2).reshape(2, 4, 2).sum((0, 2))
    np.testing.assert_allclose(unit_scores(layout, x, y)["h"], np.sqrt(squares))


def test_layouts_are_checked():
    x, y = jnp.ones((4, 6)), jnp.ones(6)
    cases = {
        "need a group": (x, y, ("_ _", "_")),
        "multiples of a unit": (x, y, ("h h", "_")),
        "needs 2 words": (x, y, ("h", "h")),
    }
    for message, arguments in cases.items():
        with pytest.raises(ValueError, match=message):
            F.layout(*arguments)


# --- rules ---------------------------------------------------------------------------

GROUP = Group("h", 1, size=12, clients=7)
SCORES = jnp.array([3.0, 1, 4, 1.5, 9, 2, 6, 5, 3.5, 5.8, 9.7, 9.3])
RULES = {
    "static": F.static(),
    "random": F.random_units(3),
    "rolling": F.staggered(-5, spread=0),
    "staggered": F.staggered(),
    "by name": F.staggered({"h": 3}, {"h": 5}),
    "magnitude": F.magnitude(),
}


@functools.partial(jax.jit, static_argnums=(0, 1))
def orders(rule, group, rounds):
    """Units in the order in which they are kept: (rounds, clients, units)."""
    of = functools.partial(rule, group=group, scores=SCORES[: group.size])
    clients = jnp.arange(group.clients)
    return jax.vmap(jax.vmap(of, (None, 0)), (0, None))(rounds, clients)


@pytest.mark.parametrize("name", RULES)
def test_rules_order_all_units(name):
    found = np.asarray(orders(RULES[name], GROUP, jnp.arange(30)))
    np.testing.assert_array_equal(
        np.sort(found), np.broadcast_to(range(12), (30, 7, 12))
    )
    q, i, j = np.ix_(range(30), range(7), range(12))
    wanted = {
        "static": j + 0 * (q + i),
        "rolling": (-5 * q + j + 0 * i) % 12,
        "staggered": (3 * q + i * 12 // 7 + j) % 12,
        "by name": (3 * q + 5 * i * 12 // 7 + j) % 12,
        "magnitude": np.argsort(-np.asarray(SCORES))[j] + 0 * (q + i),
    }
    if name in wanted:
        np.testing.assert_array_equal(found, wanted[name])


def test_windows_are_exact_for_late_rounds_and_never_stand_still():
    late = 2**31 - 1
    group = Group("h", 0, size=10_007, clients=3)
    found = orders(F.staggered(-7, spread=0), group, jnp.array([late]))[0, 0, 0]
    assert found == -7 * late % 10_007
    for size in (2, 3, 4, 6):
        strides = [default_stride(Group("h", i, size, 1)) for i in range(5)]
        assert all(stride % size for stride in strides)


@pytest.mark.parametrize(("number", "size"), [(0, 6), (2, 8), (4, 12), (6, 12), (1, 7)])
def test_default_windows_reach_every_unit_and_shift_only_if_they_must(number, size):
    group = _HeldGroup.of(Group("h", number, size, size), np.arange(size) + 1)
    rounds = 2**31 - 1 - np.arange(size, dtype=np.int32)
    found, plain = (
        np.asarray(orders(F.staggered(stride), group, rounds))
        for stride in (None, default_stride(group))
    )
    for client, k in enumerate(group.held):
        assert len(np.unique(found[:, client, :k])) == size
        reaches_all = len(np.unique(plain[:, client, :k])) == size
        assert np.array_equal(found[:, client], plain[:, client]) == reaches_all


def test_random_sets_are_uniform_and_independent():
    rounds, k, size = 4000, 3, 8
    a, b = (
        (
            np.argsort(
                orders(F.random_units(11), Group("h", i, size, 2), jnp.arange(rounds))
            )
            < k
        )
        for i in range(2)
    )
    share = k / size
    spread = np.sqrt(share * (1 - share) / rounds)
    assert np.abs(a.mean(0) - share).max() < 5 * spread
    bound = 5 * np.sqrt(share**2 * (1 - share**2) / rounds)
    for left, right in ((a[:, 0], b[:, 0]), (a[:, 0], a[:, 1])):  # groups, clients
        both = np.einsum("qu,qv->uv", left, right, dtype=float) / rounds
        assert np.abs(both - share**2).max() < bound


# --- fleets --------------------------------------------------------------------------


def fleet_of(capacities, participants=None, **more):
    layout = F.coordinates(np.ones(16), np.ones(16))
    return F.fleet(layout, capacities, participants=participants, **more)


def test_participants_are_divided_by_largest_remainders():
    def shares(*arguments):
        return [(v.capacity, v.participants) for v in fleet_of(*arguments).levels]

    capacities = np.repeat([1, 0.5, 0.25, 0.125], [5, 10, 25, 60])
    assert shares(capacities, 10) == [(1, 1), (0.5, 1), (0.25, 2), (0.125, 6)]
    # One client of full capacity always takes part.
    assert shares([1.0] + [0.1] * 99, 10) == [(1, 1), (0.1, 9)]
    assert shares(capacities, {1.0: 2, 0.125: 3}) == [(1, 2), (0.125, 3)]


@pytest.mark.parametrize(
    ("capacities", "more", "message"),
    [
        ([1.0, 0.0], {}, r"in \(0, 1\]"),
        ([1.0, float("nan")], {}, r"in \(0, 1\]"),
        ([0.5, 0.5], {}, "needs minimum=1"),
        ([1.0, 0.5], {"participants": 3}, "needs 1 to 2"),
        ([1.0, 0.5], {"participants": 0}, "needs 1 to 2"),
        ([1.0, 0.5], {"participants": {0.5: 1}}, "needs minimum=1"),
        ([1.0, 0.5], {"participants": {0.3: 1}}, "at most {1.0: 1, 0.5: 1}"),
        ([1.0, 0.5], {"frozen": ("h",)}, "`frozen` must name groups"),
        ([1.0, 0.5], {"frozen": ("x0",), "rule": F.magnitude()}, "other than"),
        ([1.0, 0.9, 0.8, 0.7], {"participants": 2}, "never take part"),
    ],
)
def test_impossible_fleets_are_refused(capacities, more, message):
    with pytest.raises(ValueError, match=message):
        fleet_of(capacities, **more)


def test_draws_are_uniform_and_masks_follow_from_round_and_client_alone():
    fleet = fleet_of([1.0] + [0.5] * 6, {1.0: 1, 0.5: 2}, frozen=("y0",))
    scores = {"x0": jnp.zeros(16), "y0": jnp.zeros(16)}
    keys = jax.random.split(jax.random.key(0), 3000)
    one = functools.partial(draw, fleet, scores=scores)
    clients, kept = jax.jit(jax.vmap(lambda key, q: one(key, q)[1]))(
        keys, jnp.arange(3000) % 2
    )
    assert (clients[:, 0] != clients[:, 1]).all()
    times = np.bincount(clients.ravel(), minlength=7)
    assert times[0] == 0
    # Each client takes part in a third of the rounds; five standard deviations.
    assert np.abs(times[1:] - 1000).max() < 5 * np.sqrt(3000 * 2 / 9)
    x = y = np.ones(16)
    mask = jax.jit(jax.vmap(lambda q, i: F.mask(fleet, q, i, x, y)))
    grid = np.meshgrid([0, 1], range(7), indexing="ij")
    held = [np.reshape(m, (2, 7, 16)) for m in mask(*map(np.ravel, grid))]
    for name, masks in zip(("x0", "y0"), held, strict=True):
        marks = (np.asarray(kept[name])[..., None] == np.arange(16)).any(-2)
        np.testing.assert_array_equal(
            marks, masks[np.arange(3000)[:, None] % 2, clients]
        )
    assert (held[0][0, 1:] != held[0][1, 1:]).any(-1).all()
    np.testing.assert_array_equal(held[1][0], held[1][1], "frozen groups stay")


# --- coverage ------------------------------------------------------------------------


def coverage(rule_of, sizes, capacities, rounds):
    """Clients that hold each weight between two layers: (rounds, n_a, n_b)."""
    x, y = jnp.ones(sizes), jnp.ones(sizes[1])
    layout = F.layout(x, y, ("a b", "b"))
    fleet = F.fleet(layout, capacities, rule_of(layout), minimum=0)

    @jax.jit
    def held(q):
        masks = jax.vmap(lambda i: F.mask(fleet, q, i, x, y)[0])
        return masks(jnp.arange(len(capacities))).sum(0)

    return np.asarray(jax.lax.map(held, jnp.arange(rounds)))


def test_equal_strides_never_train_weights_between_distant_units():
    found = coverage(lambda _: F.staggered(1), (4, 4), [0.5] * 4, rounds=8)
    apart = (np.arange(4)[:, None] - np.arange(4)) % 4
    assert (found == np.array([2, 1, 0, 1])[apart]).all()
    never = (
        coverage(lambda _: F.staggered(1), (16, 16), [0.25] * 4, rounds=16).sum(0) == 0
    )
    assert never.mean() == 0.5625


def test_default_strides_train_every_weight():
    found = coverage(lambda _: F.staggered(), (16, 16), [0.25] * 16, rounds=16)
    np.testing.assert_array_equal(found.sum(0), 16)  # 16 clients x 16 rounds / 16
    found = coverage(lambda _: F.staggered(), (16, 32), [0.25] * 4, rounds=32)
    assert found.sum(0).min() >= 1, "widths that double do not fall into step"
    shares = [1.0, 0.5, 0.5, 0.25, 0.125]
    found = coverage(lambda _: F.staggered(), (16, 8), shares, rounds=6)
    np.testing.assert_allclose(found.mean((1, 2)), np.sum(np.square(shares)))
