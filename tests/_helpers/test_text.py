"""Users' text stays text in the terminal, in figures and in CSV files."""

import csv
import io

import matplotlib.pyplot as plt
import numpy as np

import dbojax as dbo
from dbojax._helpers import _text


def test_the_terminal_gets_no_control_characters():
    text = "a\x1b[31m\x9b\r\n\u202eb\ud83d é\u200d中"
    shown = r"a\x1b[31m\x9b\r\n\u202eb\ud83d" + " é\u200d中"
    assert _text.for_terminal(text) == shown
    assert _text.for_terminal("a\nb\a", multiline=True) == "a\nb\\x07"


def test_cells_do_not_begin_like_formulas_and_numbers_stay_numbers(tmp_path):
    formulas, plain = ["=1+1", "- a", "+49", "@ann", " =A1", "\tx"], ['a,"b"\nc', "a=b"]
    _text.write_csv(tmp_path / "a.csv", [formulas, plain, [-1, np.float32(-0.5)]])
    dbo.History({"-log p": [-1.5, 2.0]}).to_csv(tmp_path / "b.csv")
    with open(tmp_path / "a.csv", newline="") as file:
        rows = list(csv.reader(file))
    assert rows == [["'" + cell for cell in formulas], plain, ["-1", "-0.5"]]
    assert (tmp_path / "b.csv").read_text() == "'-log p\n-1.5\n2.0\n"


def test_labels_are_drawn_as_they_are_written():
    labels = ["US$ 5 is 50% off, was US$ 10", r"a \$ b $c$", "_first"]
    history = {"$x^$": np.arange(2.0), "$y$": np.ones(2)}
    ax = dbo.plots.curves(dict.fromkeys(labels, history), "$x^$", "$y$", logy=False)
    with plt.rc_context({"svg.fonttype": "none"}):
        ax.figure.savefig(svg := io.StringIO(), format="svg")
    plt.close(ax.figure)
    assert all(f"{label}</text>" in svg.getvalue() for label in [*labels, *history])
