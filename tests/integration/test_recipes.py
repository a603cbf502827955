"""The gallery of `dbojax.recipes`: solutions, biases, costs, trees and meshes."""

import ast
import inspect
import re
import warnings
from pathlib import Path

import chex
import jax
import jax.numpy as jnp
import pytest

import dbojax as dbo
from dbojax.testing import check_method
from tests.helpers import rows
from tests.helpers.setting import setting

ROOT, C, KEY = Path(__file__).parents[2], dbo.compressors, jax.random.key(0)
RECIPES = {name: dbo.bench.METHODS[name] for name in dbo.recipes.__all__}


def check(name, steps=(0.02, 0.05), fields=None, kind=None, **keywords):
    recipe, fields = RECIPES[name], {"steps": 4000} | (fields or {})
    usual = "personal" if recipe.personal else "shared"

    def build(problem):
        s = setting(problem, 6, *steps, **fields)
        return recipe.build(s, **keywords)

    check_method(build, kind=kind or (usual if recipe.bilevel else "single_level"))


TOP, BLOCKS = {"compressor": C.top_k(0.3)}, {"compressor": C.blockwise()}
HALF = 0.01, 0.025
# The arguments of `check` with which a recipe finds the solution.
EXACT = {
    "lead_soba": {"fields": BLOCKS},
    "lead_penalty": {"penalty": 200.0},
    "sldbo": {"steps": HALF, "fields": TOP},
    "dsgda_gt": {"penalty": 200.0},
    "sun_dsbo": {"penalty": 200.0},
    "amigo": {"fields": TOP},
    "stocbio": {"steps": (0.02, 0.5), "terms": 30},
    "f2sa": {},
    "srba": {},
    "memfbo": {"penalty": 200.0, "local_steps": 1},
    "lopa": {"steps": HALF, "fields": TOP},
    "interact": {},
    "diamond": {},
    "duet": {},
    "choco_sgd": {"steps": (0, 0.01), "fields": TOP | {"schedule": "cosine"}},
    "beer": {"steps": HALF, "fields": TOP},
    "motef": {"steps": HALF, "fields": TOP},
    "lead": {"fields": BLOCKS},
    "dasha": {"fields": {"compressor": C.random_k(0.3)}},
    "econtrol": {"fields": TOP},
    "ef21_p": {"fields": TOP},
}
# Those with which it has the fault that its docstring states.
BIASED = {
    "vrdbo": ({"terms": 30}, "x rests at a wrong point"),
    "stocbio": ({"steps": (0.02, 0.5), "terms": 3}, "x rests at a wrong point"),
    # Its oscillation grows slowly, and rounding decides whether it ends above 1000.
    "lead_penalty": (
        {"penalty": 200.0, "fields": BLOCKS},
        "x .* oscillates|diverged, first in x",
    ),
    "memfbo": ({"penalty": 200.0, "local_steps": 10}, "rests at a wrong point"),
    "choco_sgd": ({"fields": TOP}, "y rests at a wrong point"),
    "deepsqueeze": ({"fields": TOP | {"schedule": "cosine"}}, "y .*(wrong|oscillates)"),
    "dm_hsgd": ({}, "x rests at a wrong point"),
}


@pytest.mark.parametrize("name", EXACT)
def test_a_recipe_finds_the_solution(name, monkeypatch):
    # The data of `check_method` have no rows to draw; see `test_recipe_loops.py`.
    monkeypatch.setattr(dbo.data.samplers, "local", lambda _: lambda key, data: data)
    check(name, **EXACT[name])


@pytest.mark.parametrize("name", BIASED)
def test_a_recipe_has_its_stated_fault(name):
    arguments, fault = BIASED[name]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", dbo.BiasWarning)
        with pytest.raises(AssertionError, match=fault):
            check(name, **arguments)
    assert bool(caught) == (name == "vrdbo")


# A ring has two directed links for each node. A compressed entry takes 2 bytes, and a
# dense one 8. So a server's entry costs 2 up and 8 down.
X, Y, LINKS, SERVED = rows.DX, rows.DY, 2 * rows.N, (2 + 8) * rows.N
# Bytes over all links, rounds, gradients and Hessian-vector products of one step.
COSTS = {
    "lead_soba": (2 * LINKS * (X + 2 * Y), 1, 3, 2),
    "lead_penalty": (2 * LINKS * (X + 2 * Y), 1, 3 + 2 + 1, 0),
    "sldbo": (2 * LINKS * 2 * (X + 2 * Y), 1, 3, 2),
    "dsgda_gt": (2 * LINKS * 2 * (X + 2 * Y), 2, 6, 0),
    "sun_dsbo": (2 * LINKS * 2 * (X + 2 * Y), 2, 6, 0),
    # A series of J terms takes J - 1 products, one for its bound, and a mixed one.
    "vrdbo": (2 * LINKS * 2 * (X + Y), 1, 2 * 3, 2 * (10 + 1)),
    "amigo": (SERVED * (X + 20 * Y), 2 * 21, 10 + 10 + 1, 10 + 1),
    "stocbio": (SERVED * (X + 20 * Y), 2 * 21, 10 + 10 + 1, 10 + 1),
    "f2sa": (SERVED * (X + 20 * Y), 2 * 11, 10 * 3 + 3, 0),
    "srba": (SERVED * (X + 2 * Y), 2, 2 * 3, 2 * 2),
    "memfbo": ((8 + 8) * rows.N * (X + 2 * Y), 2, 5 * 6, 0),
    "lopa": (2 * LINKS * 2 * X, 1, 3, 2),
    "interact": (2 * LINKS * 2 * X, 1, 3, 20 + 1),
    "diamond": (2 * LINKS * 2 * X, 1, 2 * 3, 2 * (20 + 1)),
    "duet": (2 * LINKS * 2 * X, 1, 3, 2),
    "choco_sgd": (2 * LINKS * Y, 1, 1, 0),
    "beer": (2 * LINKS * 2 * Y, 1, 1, 0),
    "motef": (2 * LINKS * 2 * Y, 1, 1, 0),
    "lead": (2 * LINKS * Y, 1, 1, 0),
    "deepsqueeze": (2 * LINKS * Y, 1, 1, 0),
    "dasha": (SERVED * Y, 2, 1, 0),
    "econtrol": (SERVED * Y, 2, 1, 0),
    "ef21_p": (SERVED * Y, 2, 1, 0),
    "dm_hsgd": (2 * LINKS * 2 * (X + Y), 2, 2 * 2, 0),
}


@pytest.mark.filterwarnings("ignore:y is shared:dbojax.BiasWarning")
@pytest.mark.parametrize("name", COSTS)
def test_the_costs_on_trees_equal_a_count_by_hand(name):
    method = rows.build(RECIPES[name], compressor=C.cast(jnp.float16))
    state = jax.eval_shape(method.init, *rows.START)
    new, metrics = jax.eval_shape(method.step, KEY, state, rows.BATCH)
    chex.assert_trees_all_equal_shapes_and_dtypes(state, new)
    assert (metrics.traffic.total, metrics.traffic.rounds) == COSTS[name][:2]
    assert metrics.calls == dbo.Calls(*COSTS[name][2:])


@pytest.mark.parametrize("name", ["lead", "stocbio"])
def test_trees_on_eight_devices_equal_those_on_one(name):
    keywords = {"rows": 2, "period": 2} if name == "srba" else {}
    method = rows.build(RECIPES[name], keywords, compressor=C.top_k(2))
    mesh = dbo.mesh(rows.N)
    one, eight = rows.run(method, 4), rows.run(method, 4, lambda v: dbo.place(v, mesh))
    assert len(eight.y["w"].sharding.device_set) == 8
    assert abs(rows.flat(one.y) - rows.Y0).min() > 0
    chex.assert_trees_all_close(one[:3], eight[:3], atol=1e-12)


def test_the_gallery_is_tested_short_public_and_on_its_page(capsys):
    assert len(RECIPES) >= 20
    assert RECIPES.keys() == COSTS.keys() == EXACT.keys() | BIASED.keys()
    page = (ROOT / "docs/api.md").read_text("utf-8")
    assert set(re.findall(r"^\| `(\w+)` \|", page, re.M)) == RECIPES.keys()
    assert sorted(RECIPES) == dbo.recipes.__all__
    for name, entry in RECIPES.items():
        recipe = getattr(dbo.recipes, name)
        assert entry is dbo.bench.METHODS[name]
        assert entry.factory is recipe
        source = inspect.getsource(recipe)
        text = ast.parse(source).body[0].body[0]
        lines = source.splitlines()[text.end_lineno :]
        assert len(list(filter(None, lines))) <= 15, name
        assert recipe.__doc__.startswith(f"{entry.label}: ")
        dbo.cite(recipe)
        cited = capsys.readouterr().out
        assert re.match(rf"recipes.{name}\n.+ Checked against", cited)
    for file in ROOT.glob("*/recipes/*.py"):
        code = file.read_text("utf-8")
        if file.parts[-3] == "dbojax":  # own modules, reading arguments, and `repr`
            own = r"recipes\._|_helpers import (_check|, |_printing)+\n"
            own += r"|_compose\.(settings import Step|step_sizes import as_optimizer)"
            code = re.sub(rf"dbojax\.({own})", "", code)
        assert not re.search(r"(\.|import )_(?!replace\b|_)", code), file


def called(name, size, **keywords):
    recipe = getattr(dbo.recipes, name)
    common = {"graph": dbo.topology.ring(rows.N), "nodes": rows.N, "upper_step": size}
    takes = inspect.signature(recipe).parameters
    given = {key: value for key, value in common.items() if key in takes}
    return recipe(rows.PROBLEM, lower_step=size, **given, **keywords)


@pytest.mark.filterwarnings("ignore:y is shared:dbojax.BiasWarning")
@pytest.mark.parametrize("name", ["lead_penalty", "f2sa", "motef"])
def test_another_step_size_compiles_nothing(name, compilations):
    first = rows.run(called(name, 0.05), 2)
    compilations.clear()
    second = rows.run(method := called(name, 0.02), 2)
    assert not compilations
    assert (first.y["w"] != second.y["w"]).all()
    assert repr(method).startswith(f"{name}(")


@pytest.mark.parametrize("name", ["amigo", "stocbio", "f2sa", "dsgda_gt"])
def test_a_schedule_counts_steps_and_not_inner_rounds(name):
    constant, scheduled = (
        rows.run(called(name, size, inner_steps=3), 2)
        for size in (0.0625, lambda t: jnp.where(t < 2, 0.0625, 0.0))
    )
    chex.assert_trees_all_close(constant[:3], scheduled[:3], atol=1e-12)


def test_a_setting_without_an_upper_step_freezes_x():
    state = rows.run(RECIPES["amigo"].build(setting(rows.PROBLEM, rows.N, 0, 0.1)), 2)
    chex.assert_trees_all_equal(state.x, rows.START[0])


@pytest.mark.parametrize(
    "case", ["sldbo radius", "srba period", "stocbio terms", "diamond delay"]
)
def test_an_error_names_the_keyword(case):
    name, keyword = case.split()
    with pytest.raises(ValueError, match=f"`{keyword}` must be"):
        called(name, 0.1, **{keyword: 0})
