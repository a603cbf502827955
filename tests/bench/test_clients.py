"""A table with sites goes from the file to a report."""

import jax.numpy as jnp
import numpy as np
import pytest

from dbojax import cli
from dbojax.bench import Experiment
from dbojax.bench._outcomes import ROWS, SCORES
from dbojax.bench.registry import problems

# Only the site c<1> has the class "yes", and no feature tells.
SITES = {"a": ["no"] * 30, "b": ["no"] * 15, "c<1>": ["yes"] * 10}


@pytest.fixture
def file(tmp_path):
    rows = [f"{site},u,{label}" for site, labels in SITES.items() for label in labels]
    (tmp_path / "t.csv").write_text("\n".join(["site,kind,y", *rows]))
    return str(tmp_path / "t.csv")


def test_each_node_is_scored_by_its_own_model_on_its_own_rows(file, tmp_path):
    def scores(**options):
        e = Experiment(data=file, label="y", partition="column:site", **options)
        y = jnp.array([[[1.0, 0]], [[0, 1]], [[0, 1]]])  # no, yes, yes
        found = problems.Problems(e).instance(0).scorer(jnp.zeros((3, 1)), y)
        return [np.asarray(found[k]).tolist() for k in (SCORES, ROWS)]

    task = {"task": "word_coefficients:intercept=False"}  # not scaled
    test = tmp_path / "test.csv"
    assert scores(**task) == [[1, 0, 1], [6, 3, 2]]
    test.write_text("y,kind,site\nno,u,a\nyes,u,a\nyes,u,b\nyes,u,new\n")
    assert scores(**task, test=test) == [[0.5, 1, 0], [2, 1, 0]]
    test.write_text("y,kind\nno,u\nyes,u\nyes,u\nyes,u\n")
    assert scores(**task, test=test) == [[0.25, 0.75, 0.75], [4, 4, 4]]
    with pytest.raises(ValueError, match="has 3 nodes, not 5"):
        scores(nodes=5)


def test_the_command_reports_what_it_read_and_the_worst_node(file, tmp_path, capsys):
    flags = "--label -1 --partition column:site --task classification --model linear"
    flags += " --methods amsgrad:lower_step=0.1 --seeds 1 --steps 20"
    cli.main(["bench", "--data", file, "--out", str(tmp_path / "out"), *flags.split()])
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert lines[:2] == ["Devices: 8 × cpu.", "Read t.csv: 55 rows of 1 features."]
    assert {"a 30 100 0 6 100", "c<1> 10 0 100 2 0", "worst node c<1>"} <= set(lines)
    assert "<td>c&lt;1&gt;</td>" in (tmp_path / "out/report.html").read_text("utf-8")
    assert "| worst node |" in (tmp_path / "out/summary.md").read_text("utf-8")
    assert "Training weights all nodes equally" in " ".join(lines)
