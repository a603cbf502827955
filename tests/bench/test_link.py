"""The estimate of `dbojax bench --link`."""

import numpy as np
import pytest

from dbojax import bench, cli
from dbojax.bench._link import parsed


def test_a_link_is_read_with_its_units():
    for text in "10mbit,20ms", "10 Mbit/s, 0.02 s", "1.25MB/s,20000us", "1e4kbps,20ms":
        assert parsed(text) == pytest.approx((1e7, 0.02, False))
    assert parsed("1gbit,each") == (1e9, 0, True)
    assert parsed("8mbit,50ms").seconds(4, 6, 10, nodes=5) == 4 + 6 + 1
    assert parsed("8mbit,50ms,each").seconds(4, 6, 10, nodes=5) == 2 + 1


@pytest.mark.parametrize(
    "text",
    ["", "10", "10mb", "0mbit", "1e999bit", "1mbit,20", "1mbit,-1ms", "1mbit,1ms,all"],
)
def test_a_wrong_link_is_refused_before_any_run(text, tmp_path, capsys):
    assert cli.main(["bench", "--link", text, "--out", str(tmp_path / "out")])
    assert "`link` needs" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("bench_on_one_device")
def test_stored_runs_get_estimated_seconds(tmp_path):
    sizes = {"step_sizes": {"cd_adam": (0, 0.1)}, "methods": ["cd_adam"], "steps": 40}
    experiment = bench.Experiment(
        task="classification", model="linear", seeds=1, **sizes
    )
    plain = bench.run(experiment, out=tmp_path)
    linked = bench.run(experiment, out=tmp_path, link="8kbit,50ms")
    assert (linked.computed, linked.reused) == (0, 1)
    assert linked.comparisons[0].scores == plain.comparisons[0].scores
    rows = linked.to_frame()
    expected = rows.seconds + 1000 * rows.total_megabytes + 2 * 0.1 * rows.step
    np.testing.assert_allclose(rows.estimated_seconds, expected)
    assert "estimated" not in str(plain)
    assert "estimated s to" in (tmp_path / "summary.md").read_text()
    assert "estimated seconds" in linked.figure().axes[1].get_xlabel()
