"""The survey's reference is exact, and its counts follow their rule."""

import jax
import numpy as np
import pytest

from benchmarks.against import __main__ as command
from benchmarks.against import survey
from benchmarks.against.verdict import counts


@pytest.mark.parametrize("role", ["effects", "weights"])
def test_the_reference_is_the_upper_loss_at_the_lower_minimum(role):
    data = survey.drawn(role, 14, "few", 0.7, seed=3)
    (loss, best), (f, g) = survey.reference(role, data), survey.problem_of(role)

    @jax.jit
    def value(x):
        def mean(objective, rows):
            return lambda y: jax.vmap(objective, (None, None, 0))(x, y, rows).mean()

        lower, zero = mean(g, data.lower), np.zeros(survey.DY)
        y = -jax.numpy.linalg.solve(jax.hessian(lower)(zero), jax.grad(lower)(zero))
        return mean(f, data.upper)(y)

    x = np.random.default_rng(0).normal(size=survey.DX)
    assert loss(x) == pytest.approx(float(value(x)), rel=1e-5)
    assert loss(best) < min(loss(best + 0.1 * x) + 1e-6, 0.1 * loss(0 * x))


def test_the_counts():
    before, after = [0.001, 0.001, 0.1, 0.3, 0.1], [0.011, 0.013, 0.2, 0.1, np.inf]
    assert [*counts(before, after).values()] == [3, 1, 2, 1]


def test_the_command_counts_each_version_and_lists_an_error(monkeypatch, capsys):
    def measured(folder, programs, seeds, out):
        def result(p):
            if not isinstance(p, survey.Program):
                return {"rows": {}}
            if folder.name == "before":
                return {"rows": [0.3 if p.keys else 0.1] * len(seeds)}
            return None if p.graph == "tree" else {"rows": [0.01] * len(seeds)}

        return list(map(result, programs))

    monkeypatch.setattr(command, "PROGRAMS", command.PROGRAMS[:1])
    monkeypatch.setattr(command.yardstick, "PROGRAMS", ())
    monkeypatch.setattr(command, "unpacked", lambda commit, folder: folder)
    monkeypatch.setattr(command, "measured", measured)
    assert command.main(["old", "--system", "c2dfb_plus", "--sets", "2"]) == 1
    printed = capsys.readouterr().out
    assert "survey of c2dfb_plus, effects, tree" in printed
    for row in [
        "before | 4 | 4 | 0 | 0 | 0",
        "before, other keys | 4 | 4 | 4 | 4 | 0",
        "after | 4 | 0 | 0 | 0 | 4",
    ]:
        assert f"| c2dfb_plus, weights | {row} |" in printed
