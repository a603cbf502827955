"""Curves: what is drawn, and what is refused."""

import os
import subprocess
import sys

import matplotlib
import numpy as np
import pytest

import dbojax as dbo


@pytest.fixture(autouse=True)
def _close_figures():
    import matplotlib.pyplot as plt

    yield
    plt.close("all")


def history(factor=1.0, rows=4, runs=None):
    upper = factor * 2.0 ** -np.arange(rows)
    if runs:
        upper = upper[:, None] * np.arange(1.0, runs + 1)
    score = np.full(rows, np.nan)
    score[1::2] = np.arange(rows // 2)
    return dbo.History(
        {
            "step": np.arange(1, rows + 1),
            "total_bytes": np.arange(1, rows + 1) * 3_000_000,
            "upper": upper,
            "score": score,
        }
    )


def test_one_history_is_one_line_without_a_legend():
    ax = dbo.plots.curves(history())
    (line,) = ax.lines
    assert line.get_xdata().tolist() == [3, 6, 9, 12]
    assert line.get_ydata().tolist() == [1, 0.5, 0.25, 0.125]
    assert (ax.get_xlabel(), ax.get_ylabel()) == (
        "sent over all links (MB)",
        "upper loss",
    )
    assert (ax.get_yscale(), ax.get_legend(), len(ax.collections)) == ("log", None, 0)
    ax = dbo.plots.curves(history(), x="step", y="score", logy=False)
    assert ax.lines[0].get_xydata().tolist() == [[2, 0], [4, 1]]  # no NaN
    both = dbo.History({**history(), "hyperobjective": np.full(4, 3.0)})
    assert dbo.plots.curves(both).lines[0].get_ydata().tolist() == [3, 3, 3, 3]
    mixed = dbo.plots.curves({"a": both, "b": history()})
    assert mixed.lines[0].get_ydata().tolist() == [1, 0.5, 0.25, 0.125]


def test_each_label_has_its_own_look():
    import matplotlib.pyplot as plt

    _, (left, right) = plt.subplots(1, 2)
    before = dict(matplotlib.rcParams)
    many = {f"method {i}": history(i + 1) for i in range(10)}
    ax = dbo.plots.curves(many, x="step", logy=False, ax=right)
    assert [text.get_text() for text in ax.get_legend().get_texts()] == list(many)
    assert len({(line.get_color(), line.get_linestyle()) for line in ax.lines}) == 10
    assert ax is right
    assert not left.lines
    assert dict(matplotlib.rcParams) == before


def test_several_runs_are_a_median_and_a_band():
    one = dbo.plots.curves({"seeds": history(runs=3)})
    other = dbo.plots.curves({"seeds": [history(f) for f in (1, 2, 3)]})
    for ax in (one, other):
        assert ax.lines[0].get_ydata().tolist() == [2, 1, 0.5, 0.25]
        ups = ax.collections[0].get_paths()[0].vertices[:, 1]
        assert (ups.min(), ups.max()) == (0.125, 3)
    broken = history(runs=3)
    broken["upper"][2:, 2] = np.nan  # this run leaves the band
    line = dbo.plots.curves(broken).lines[0]
    assert line.get_ydata().tolist() == [2, 1, 0.375, 0.1875]


def test_bytes_are_megabytes_on_both_axes():
    ax = dbo.plots.curves(history(), "step", "total_bytes")
    assert ax.get_ylabel() == "sent over all links (MB)"
    assert ax.lines[0].get_ydata().tolist() == [3, 6, 9, 12]


def test_a_logarithmic_axis_leaves_out_rows_before_the_first_message():
    few = {"megabytes": np.arange(3.0), "loss": np.ones(3)}
    ax = dbo.plots.curves(few, "megabytes", "loss", logx=True)
    drawn = np.isfinite(ax.transData.transform(ax.lines[0].get_xydata())[:, 0])
    assert drawn.tolist() == [False, True, True]


def test_panels_share_their_scores():
    histories = {"a": history(), "b": history(2)}
    axes = dbo.plots.panels(histories, ("total_bytes", "step"), "upper", target=0.5)
    assert [ax.get_xlabel() for ax in axes] == ["sent over all links (MB)", "step"]
    assert [len(ax.lines) for ax in axes] == [3, 3]
    assert [ax.get_legend() is None for ax in axes] == [False, True]


def test_what_cannot_be_drawn_is_refused(monkeypatch):
    with pytest.raises(ValueError, match=r"'score' must hold a number"):
        dbo.plots.curves(history(rows=1), y="score")
    late = history()
    late["score"][:] = late["score"][::-1]
    with pytest.raises(ValueError, match="at the same steps"):
        dbo.plots.curves({"seeds": [history(), late]}, "step", "score")
    monkeypatch.setitem(sys.modules, "matplotlib.pyplot", None)
    with pytest.raises(ImportError, match=r'pip install "dbojax\[plots\]"'):
        dbo.plots.curves(history())


def test_a_file_is_written_without_a_display(tmp_path):
    code = (
        "import sys, numpy as np, dbojax as dbo\n"
        "h = {'total_bytes': np.arange(1, 4), 'upper': np.ones(3)}\n"
        "dbo.plots.curves({'a': h}).figure.savefig(sys.argv[1])"
    )
    unset = ("DISPLAY", "WAYLAND_DISPLAY", "MPLBACKEND")
    env = {k: v for k, v in os.environ.items() if k not in unset}
    path = tmp_path / "curves.png"
    subprocess.run([sys.executable, "-c", code, path], check=True, env=env)
    assert path.read_bytes().startswith(b"\x89PNG")
