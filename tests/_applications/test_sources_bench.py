"""`dbojax bench --task sources`, on a tiny model and directories of a user."""

import csv

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax.bench import sources
from dbojax.bench.sources import example_texts
from dbojax.cli import main
from dbojax.compressors.direct import message_bytes
from dbojax.models import causal_lm
from tests.helpers import language_models


def test_messages_fill_the_budget_of_the_busiest_link():
    params, training = jnp.zeros(1000), sources.Training(dbo.topology.ring(8), 8, 1)
    link = 4 * (message_bytes(sources.within_budget(params, training), params) + 8 * 8)
    assert 0.95 < link / (0.01 * 8 * 7 / 8 * params.nbytes) <= 1
    with pytest.raises(ValueError, match="too small for a model of 10 parameters"):
        sources.within_budget(params[:10], training)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--sources a b", "and a --target"),
        ("--sources a b --target c", "a is neither a file nor a directory"),
        ("--task sources --nodes 3", "does not take --nodes"),
        ("--task sources --methods c2dfb", "--methods must be among"),
        ("--task sources --steps 10", "multiple of --local-steps"),
        ("--task sources --budget nan", "--budget must be positive"),
        ("--task sources --out .", "holds weights.csv"),
        ("--length 8", "--length needs `--task sources`"),
    ],
)
def test_bad_flags(flags, message, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "weights.csv").write_text("the user's")
    assert main(["bench", *flags.split()]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.slow
def test_the_example_has_eight_sources():
    sizes = [sum(map(len, texts)) for texts in example_texts.sources().values()]
    assert len(sizes) == 8
    assert min(sizes) > 10_000
    assert len(example_texts.target()) > 10


@pytest.mark.slow
@jax.numpy_rank_promotion("allow")
def test_the_source_like_the_target_wins(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    model, rng = language_models.gpt2(tmp_path / "model"), np.random.default_rng(0)
    for name, first in {"target": 0, "$like$": 0, "unlike": 4, "other": 8}.items():
        (tmp_path / name).mkdir()
        for file in "ab":
            words = rng.choice(language_models.WORDS[first : first + 4], 200)
            (tmp_path / name / file).write_text(" ".join(words), "utf-8")
    flags = (
        "bench --sources unlike $like$ other --target target --model ./model --out out "
        "--length 8 --steps 40 --local-steps 4 --budget 0.05 "
        "--learning-rate 0.02 --methods dense_uniform,relay_learned"
    )
    assert main(flags.split()) == 0
    lines = capsys.readouterr().out.splitlines()
    table = {name: list(map(float, row)) for name, *row in map(str.split, lines[1:4])}
    assert table["relay_learned"][0] <= 0.05 * table["dense_uniform"][0]
    assert table["relay_learned"][2] < table["pretrained"][2] - 0.1
    with open("out/weights.csv", encoding="utf-8") as file:
        last = list(csv.DictReader(file))[-1]
    assert (last["method"], last["step"]) == ("relay_learned", "40")
    assert float(last["$like$"]) > 0.8
    assert (tmp_path / "out/weights.png").is_file()

    # The adapters have the manual's keys, and have learned the target's words.
    loaded = causal_lm.load(model)
    before = loaded.adapters(jax.random.key(0))
    with np.load("out/adapters_relay_learned.npz") as stored:
        after = {n: {k: stored[f"{n}/{k}"] for k in ("down", "up")} for n in before}
    text = loaded.encode([" ".join(language_models.WORDS[:4] * 2)])
    assert loaded.losses(after, text) < loaded.losses(before, text)
