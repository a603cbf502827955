"""`dbojax bench --task sources`, on a tiny model and directories of a user."""

import jax.numpy as jnp
import pytest

import dbojax as dbo
from dbojax.bench import sources
from dbojax.bench.sources import example_texts
from dbojax.cli import main
from dbojax.compressors.direct import message_bytes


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


def test_the_example_has_eight_sources():
    sizes = [sum(map(len, texts)) for texts in example_texts.sources().values()]
    assert len(sizes) == 8
    assert min(sizes) > 10_000
    assert len(example_texts.target()) > 10
