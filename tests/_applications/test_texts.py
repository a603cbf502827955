"""The command `dbojax influence --ask` on a tiny language model."""

import csv
import json
import re
import shutil
from pathlib import Path

import jax
import pytest

import dbojax as dbo
from dbojax import cli
from dbojax._applications.demos import texts
from dbojax.data import text_files as reading
from tests.helpers.language_models import gpt2

pytest.importorskip("safetensors")
pytest.importorskip("tokenizers")
# The demos are written as users write, with biases that are broadcast.
BROADCASTING = jax.numpy_rank_promotion("allow")


def test_the_command_says_what_is_wrong_with_a_file(tmp_path, capsys):
    (tmp_path / "a.json").write_text("{1")
    for more, message in (
        (["--texts", str(tmp_path / "none.csv"), "--ask", "a"], "No such file"),
        (["--texts", str(tmp_path / "a.json"), "--ask", "a"], "neither JSON nor JSON"),
        (["--texts", str(tmp_path / "a.json")], 'Add `--ask "a sentence"`'),
        (["--data", str(tmp_path)], "No such file"),
    ):
        assert cli.main(["influence", "--folder", str(tmp_path), *more]) == 2
        assert message in capsys.readouterr().err


@pytest.mark.release
@BROADCASTING
def test_the_command_on_a_tiny_model(tmp_path, capsys, monkeypatch):
    """A second run reads what the first one has stored."""
    monkeypatch.setattr(texts, "EPOCHS", 2)
    folder = str(gpt2(tmp_path / "model"))
    command = ["influence", "--model", folder, "--check", "3", "--folder"]
    command += [str(tmp_path / "found"), "--ask", texts.ASK, "--ask", "Roses | grow"]
    assert cli.main(command) == 0
    monkeypatch.setattr(dbo, "influence", None)
    assert cli.main(command) == 0
    printed = capsys.readouterr().out.split("Read 64 texts")
    assert (
        printed[1].partition("This answer")[2] == printed[2].partition("This answer")[2]
    )
    assert "Rank correlation: " in printed[1]
    rows = reading.read(tmp_path / "found" / "texts.csv")
    assert sorted(rows) == sorted(reading.read(texts.TOWNS))
    assert {file.name for file in (tmp_path / "found").iterdir()} >= {"texts.png"}


@pytest.mark.release
@BROADCASTING
def test_the_lines_of_the_page(tmp_path, capsys, monkeypatch):
    page = Path(__file__).parents[2] / "docs" / "applications.md"
    (block,) = re.findall(r"```python\n(.*?)```", page.read_text("utf-8"), re.DOTALL)
    folder, load = gpt2(tmp_path / "model"), texts.language_model.load
    monkeypatch.setattr(texts.language_model, "load", lambda name: load(folder))
    monkeypatch.chdir(tmp_path)
    shutil.copy(texts.TOWNS, "answers.csv")
    exec(block, {})
    shown = capsys.readouterr().out.splitlines()
    assert len(shown) == 5
    assert set(shown) < set(reading.read(texts.TOWNS))


@BROADCASTING
def test_texts_stay_text_and_scores_belong_to_the_weights(tmp_path, capsys):
    answers = ["=1+1 is glass", "a \x1b[31mred word", "US$ 5 is 50% off, was US$ 10"]
    file = tmp_path / "a.jsonl"
    file.write_text(
        "\n\n".join(json.dumps({"prompt": "@ann", "completion": a}) for a in answers)
    )

    def run(seed, *options):
        command = [
            "influence",
            "--model",
            gpt2(tmp_path / "model", seed),
            "--texts",
            file,
        ]
        command += [
            "--ask",
            "$ buy ^$ | glass",
            "--check",
            0,
            "--folder",
            tmp_path,
            *options,
        ]
        assert cli.main(list(map(str, command))) == 0
        with open(tmp_path / "texts.csv", newline="", encoding="utf-8-sig") as table:
            return sorted(list(csv.reader(table))[1:], key=lambda row: row[-1])

    first = run(0)
    assert [(row[0], row[2]) for row in first] == [
        (f"'@ann {a}", n) for a, n in zip(answers, "135", strict=True)
    ]
    printed = capsys.readouterr().out
    assert "Columns: 'prompt', 'completion'" in printed
    assert "\x1b" not in printed
    assert printed.partition("less likely")[2].count("@ann") == 3  # each in one list
    other = run(1)
    assert other != first
    assert run(1, "--epochs", 2, "--batch-size", 3, "--learning-rate", 0.1) != other
