"""Labels state the order of the units on an axis."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax._systems.rabo import coverage, submodels

F = dbo.federated


@pytest.mark.parametrize(
    ("word", "shape"),
    [("heads*3", (1, 4, 3)), ("3*heads", (3, 4, 1)), ("2*heads*3", (2, 4, 3))],
)
def test_a_client_holds_whole_units_in_the_stated_order(word, shape):
    x = jnp.arange(1.0, 1 + np.prod(shape))[None]
    layout = F.layout(x, jnp.zeros(4), (f"_ {word}", "heads"))
    kept, by_unit = {"heads": jnp.array([3, 1])}, np.reshape(x, shape)

    @jax.jit
    def results(x):
        part = submodels.take(layout.x, layout.units, kept, x)
        marks = {"heads": jnp.array([[0.0, 1, 0, 1]])}
        return (
            part,
            submodels.put(layout.x, layout.units, kept, part),
            coverage.counts(layout.x, layout.units, marks, x),
            submodels.unit_scores(layout, x, jnp.zeros(4))["heads"],
        )

    part, back, holders, scores = results(x)
    held = np.broadcast_to(np.reshape([0, 1, 0, 1], (1, 4, 1)), shape).reshape(1, -1)
    np.testing.assert_array_equal(part[0], by_unit[:, [3, 1]].ravel())
    np.testing.assert_array_equal(holders, held)
    np.testing.assert_array_equal(back, held * x)
    np.testing.assert_allclose(scores, np.sqrt((by_unit**2).sum((0, 2))))


def test_fused_gates_need_no_factor():
    layout = F.layout(np.ones((6, 12)), np.ones((4, 2)), ("_ hidden", "hidden _"))
    assert layout.units == {"hidden": 4}


def test_none_leaves_a_variable_whole():
    layout = F.layout(np.ones(4), {"w": np.ones((2, 3))}, ("units", None))
    assert (layout.y, layout.lower_groups) == ({"w": "_ _"}, ())


@pytest.mark.parametrize(
    ("label", "message"),
    [
        ("_ heads", r'ambiguous. Write "heads\*3" .* "3\*heads"'),
        ("_ heads*5", "does not fit an axis of length 12"),
        ("_ heads*size", "must be like"),
    ],
)
def test_an_unclear_order_is_refused(label, message):
    with pytest.raises(ValueError, match=message):
        F.layout(np.ones((6, 12)), np.ones(4), (label, "heads"))


@pytest.mark.parametrize(
    ("shapes", "labels", "word", "stated"),
    [
        ([(2, 1, 3, 3), (5, 8)], ["g _ _ _", "_ g"], r"g\*4", "_ g*4"),
        ([(2, 1, 3), (8, 5)], ["g _ _", "g _"], r"g\*4", "4*g _"),
        ([(6, 2, 3), (6, 4, 3)], ["_ g _", "_ g _"], r"g\*2", "_ g*2 _"),
        ([(6, 12), (12, 6)], ["_ g*3", "g _"], r"g\*3", "g*3 _"),
    ],
    ids=["channels first", "in one dimension", "grouped queries", "flattened heads"],
)
def test_shapes_that_suggest_another_order_are_refused(shapes, labels, word, stated):
    x, y = map(np.ones, shapes)
    with pytest.raises(ValueError, match=f'consecutive, write "{word}"'):
        F.layout(x, y, labels)
    F.layout(x, y, (labels[0], stated))


@pytest.mark.parametrize(
    ("whole", "capacity", "share"),
    [(90, 0.5, "95%"), (10, 0.2, "60%"), (40, 0.8, "96%")],
)
def test_a_client_far_above_its_capacity_is_reported(whole, capacity, share):
    x, y = np.ones(10), {"cell": np.ones(whole)}
    with pytest.warns(UserWarning, match=rf"holds {share} .* y\['cell'\]\. Give"):
        F.fleet(F.layout(x, y, ("units", None)), [1.0, capacity])
    F.fleet(F.layout(x, y, ("units", {"cell": "state"})), [1.0, capacity])
