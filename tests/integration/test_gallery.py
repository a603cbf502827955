"""The groundwater and tolls examples: their mathematics, files and commands."""

import re
import runpy
import sys
from importlib import import_module
from pathlib import Path

import jax
import numpy as np
import pytest

EXAMPLES = Path(__file__).parents[2] / "examples"
ECLIPSE = "-- PERMX, m²/s\nPORO\n6*0.2 /\nPERMX -- mD\n1 2*2.5\n4 5 6D0 /\n"
ECLIPSE += "COPY\nPERMX PERMZ /\n/\nMULTIPLY\n'PERMZ' 0.1 /\n/\n"  # they leave PERMX
RING = "".join(f"{a} {a % 6 + 1} 100 1 3 2.4 4 0 0 1 ;\n" for a in range(1, 7))
TNTP = {
    "net": f"<NUMBER OF LINKS> 6\n<FIRST THRU NODE> 1\n~ a comment\n{RING}",
    "node": "Node X Y ;\n" + "".join(f"{a} {a} {a * a} ;\n" for a in range(1, 8)),
    "trips": "<TOTAL OD FLOW> 35\nOrigin 1\n1 : 5; 2 : 10;\nOrigin 5\n3 : 20;\n",
}


@pytest.fixture(autouse=True)
def _as_a_user(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    for name in "groundwater", "tolls":
        monkeypatch.syspath_prepend(EXAMPLES / name)


@pytest.fixture
def command(monkeypatch):
    def run(name, *flags):
        monkeypatch.setattr(sys, "argv", ["run.py", *flags])
        runpy.run_path(str(EXAMPLES / name / "run.py"), run_name="__main__")

    return run


@pytest.fixture
def survey():
    return import_module("aquifer").Survey.simulate(import_module("fields").generated())


def total(objective, x, y, sites):
    """Return the sum over the sites, and its gradient in y."""
    each = jax.vmap(objective, (None, None, 0))
    return jax.jit(jax.value_and_grad(lambda y: each(x, y, sites).sum()))(y)


def assert_gradient(function, x):
    move = 1e-3 * np.random.default_rng(0).normal(size=x.shape)
    change = (function(x + move)[0] - function(x - move)[0]) / 2
    assert function(x)[1] @ move == pytest.approx(change, rel=1e-3)


def test_the_sites_add_up_to_the_pooled_aquifer(survey):
    example, aquifer = map(import_module, ("examples.groundwater.run", "aquifer"))
    x, sites, tests = survey.truth, survey.sites(), survey.training
    u = aquifer.solver(x)(tests.pumps)
    np.testing.assert_allclose(total(example.energy, x, u, sites)[1], 0, atol=1e-12)
    errors = (tests.weights * (u - tests.readings))[:, aquifer.SENSORS]
    roughness = sum(np.sum(np.diff(x, axis=axis) ** 2) for axis in (0, 1))
    pooled = np.sum(errors**2) + example.PRIOR * (roughness + 0.1 * np.sum(x**2))
    assert total(example.misfit, x, u, sites)[0] / 4 == pytest.approx(pooled)
    # Whitened, the Hessian for uniform ground is the identity.
    idle = sites._replace(pumps=0 * sites.pumps)
    _, image = total(example.problem.lower, 0 * x, u, idle)
    np.testing.assert_allclose(image, u, atol=1e-12)


def test_the_districts_add_up_to_the_pooled_equilibrium():
    roads = import_module("roads")
    town = roads.generated()
    traffic = import_module("equilibrium").Traffic(town)
    problem = import_module("examples.tolls.run").problem_of(town)
    x = np.linspace(0, 1, len(town.tail))
    found = traffic.under(x)
    lower, residual = total(problem.lower, x, found.y, town.districts())
    assert lower == pytest.approx(found.lower)
    np.testing.assert_allclose(residual, 0, atol=0.1)  # its terms are near 1000
    upper, _ = total(problem.upper, x, found.y, town.districts())
    cost = roads.PRICE * town.trips.sum() * np.log1p(x).sum()
    assert upper == pytest.approx(found.time + cost)
    unmet = town.matrix(found.flow) - town.trips  # no node loses cars
    np.testing.assert_allclose(unmet.sum(0), unmet.sum(1), atol=0.1)
    assert_gradient(lambda x: traffic.under(x)[-2:], x)
    # Pigou: marginal costs on all roads give the planner's flows.
    everywhere = traffic.marginal_cost_tolls(len(x))
    assert traffic.removed(everywhere) == pytest.approx(100, abs=0.1)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "latin-1"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_files_are_read_however_they_were_saved(encoding, newline):
    Path("field").write_text(ECLIPSE, encoding, newline=newline)
    field = import_module("fields").read(Path("field"), (3, 2, 1), ":,:,0")
    np.testing.assert_allclose(np.exp(field[::19, ::39]), [[1, 2.5], [4, 6]])
    for part, text in TNTP.items():
        Path(f"a_{part}.tntp").write_text(text, encoding, newline=newline)
    town = import_module("tntp").read(Path("a_net.tntp"))
    assert town.head.tolist() == [1, 2, 3, 4, 5, 0]
    assert (town.trips[0, 1], town.trips[4, 2], town.trips.sum()) == (10, 20, 30)
    # B is 16 times 0.15, and seven nodes give unequal districts.
    np.testing.assert_allclose(town.districts().capacity.sum(0), 50)
    assert town.districts().trips.sum() == 30


def test_utf_16_is_refused():
    Path("field").write_text(ECLIPSE, "utf-16")
    with pytest.raises(ValueError, match="not UTF-8"):
        import_module("fields").read(Path("field"), (3, 2, 1), ":,:,0")
    for part, text in TNTP.items():
        Path(f"a_{part}.tntp").write_text(text, "utf-16")
    with pytest.raises(ValueError, match="not UTF-8"):
        import_module("tntp").read(Path("a_net.tntp"))


@pytest.mark.parametrize(
    ("old", "new", "flags", "message"),
    [
        ("", "", "absent", "No such file"),
        (ECLIPSE[ECLIPSE.index("6D0") :], "", "field", "no keyword PERMX"),
        ("'PERMZ'", "'PERMX'", "field", "changes PERMX by MULTIPLY"),
        ("PERMX PERMZ", "PERMZ PERMX", "field", "changes PERMX by COPY"),
        ("COPY", "equals\nPORO 1 /\npermx 1 /\n/\nCOPY", "field", "PERMX by EQUALS"),
        ("COPY", "BOX\n1 1 1 1 1 1 /\nPERMX\n1 /\nENDBOX\nCOPY", "field", "in a BOX"),
        ("2.5", "2,5", "field", "'2*2,5' in PERMX is not a number"),
        ("4 5", "4", "field", "5 values, but `--grid` has 6"),
        ("4 5", "4 0", "field", "must be positive"),
        ("", "", "field --section :,:,1", "must select a plane"),
        ("", "", "field --section 0,:,0", "must select a plane"),
        ("", "", "field --picture absent/a.png", "existing directory"),
    ],
)
def test_a_bad_field_is_explained(command, capsys, old, new, flags, message):
    Path("field").write_text(ECLIPSE.replace(old, new), "utf-8")
    with pytest.raises(SystemExit):
        command("groundwater", *flags.split(), "--grid", "3", "2", "1")
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("LINKS> 6", "LINKS> 7", "expected 7 links, got 6"),
        ("NODE> 1", "NODE> 3", "FIRST THRU NODE must be 1"),
        ("2.4", "2,4", "expected 7 number"),
        ("2.4 4", "2.4 2", "must be 4"),
        ("100", "0", "must be positive"),
        ("3 : 20;", "", "expected 35 trips, got 15"),
        ("3 : 20", "9 : 20", "node 9 has no coordinates"),
        ("3 : 20", "7 : 20", "no route"),
        ("100 1 3", "100 1 300", "equilibrium was not found"),
    ],
)
def test_a_bad_network_is_explained(command, capsys, old, new, message):
    for part, text in TNTP.items():
        Path(f"a_{part}.tntp").write_text(text.replace(old, new))
    with pytest.raises(SystemExit):
        command("tolls", "a_net.tntp")
    assert message in capsys.readouterr().err


def scores(capsys):
    found = re.findall(r"^  (.+?) +(\S+) %$", capsys.readouterr().out, re.MULTILINE)
    return {name: float(score) for name, score in found}


@pytest.mark.release
def test_a_short_run_maps_the_aquifer(command, capsys):
    command("groundwater", "--steps", "40")
    errors = scores(capsys)
    assert errors["C2DFB+"] < errors["uniform ground, tuned"] < errors["start"]
    assert Path("groundwater.png").is_file()


@pytest.mark.release
def test_a_short_run_of_tolls_beats_the_simple_rule(command, capsys):
    command("tolls", "--steps", "500")
    removed = scores(capsys)
    assert removed["EF-SOBA+"] > removed["marginal costs, tuned"] > 0
    assert Path("tolls.png").is_file()
