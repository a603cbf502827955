"""Shares of sources: the gradient against closed forms and plain trainings."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

RNG = np.random.default_rng(0)
CENTRES = {"near": 1.0, "far": 3.0, "farther": 4.0, "also near": 1.2}
SOURCES = {name: RNG.normal(at, 0.1, 200) for name, at in CENTRES.items()}
TARGET = RNG.normal(1.0, 0.1, 1024)
SETTINGS = {"steps": 40, "batch_size": 40}


def losses(params, rows):
    return (params - rows) ** 2


def find(sources=SOURCES, target=TARGET, **options):
    settings = SETTINGS | options
    return dbo.mixture(losses, optax.sgd(0.1), sources, target, 0.0, **settings)


def test_useful_sources_get_the_shares_and_real_trainings_agree(tmp_path):
    result = find(budget=12, check=4)
    assert result.ok, result.report
    assert result.shares["near"] + result.shares["also near"] > 0.9
    assert sum(result.shares.values()) == pytest.approx(1)
    assert result.loss < 0.1 * result.before  # 1.7 and 0.05
    assert result.correlation == pytest.approx(1)
    # Training nearly ends at the mean of all rows drawn. So the loss without a source
    # has a closed form.
    start = (1 - 0.8**40) * np.mean(list(CENTRES.values()))
    for name, at in CENTRES.items():
        others = [centre for other, centre in CENTRES.items() if other != name]
        without = (1 - 0.8**40) * np.mean(others)
        change = (without - 1) ** 2 - (start - 1) ** 2
        assert result.checked[name] == pytest.approx(change, abs=0.05), at
    assert [row["source"] for row in result.rows()][-1] == "farther"
    result.to_csv(tmp_path / "shares.csv")
    lines = (tmp_path / "shares.csv").read_text("utf-8").splitlines()
    assert lines[0] == "source,share,dropped,doubled,checked"
    assert len(lines) == 5
    assert len(result.plot().patches) == 4


def test_files_of_a_folder_are_sources_and_the_judges_stay_outside(tmp_path):
    for name, rows in SOURCES.items():
        np.save(tmp_path / f"{name}.npy", rows)
    plain = find(check=0)
    again = find(tmp_path, check=0)  # in the order of the alphabet
    for name, share in plain.shares.items():
        assert again.shares[name] == pytest.approx(share, abs=0.02)
    assert np.isnan(plain.correlation)
    other = TARGET.copy()
    other[1::2] = -5.0
    judged = find(target=other, check=0)
    assert judged.shares == plain.shares
    assert judged.loss > plain.loss


def test_small_sources_are_not_repeated_for_long():
    small = SOURCES | {"near": SOURCES["near"][:4], "also near": SOURCES["far"]}
    shares = find(small, check=0).shares
    assert shares["near"] == pytest.approx(1 / 4)  # as at the start; 4 * 4 / 1600 else


@pytest.mark.parametrize(
    ("words", "call"),
    {
        "two sources or more": lambda: find({"near": SOURCES["near"]}),
        "no file `NAME.npy`": lambda: find("no such folder"),
        "trees of one structure": lambda: find(SOURCES | {"far": {"a": np.ones(3)}}),
        "`budget` must be >= 5": lambda: find(budget=4),
        "must name all sources": lambda: find(shares={"near": 1.0}),
        "must be > 0": lambda: find(shares=dict.fromkeys(SOURCES, 0.0)),
        "`target` needs two rows": lambda: find(target=np.ones(1)),
        "has no value in row": lambda: find(
            SOURCES | {"far": np.where(np.arange(9) == 3, np.nan, 1.0)}
        ),
    }.items(),
)
def test_what_cannot_be_mixed_is_refused(words, call):
    with pytest.raises(ValueError, match=words):
        call()


def test_predictions_that_do_not_hold_are_told():
    """With a high rate the last steps alone decide, and chance rules."""
    sources = {str(i): RNG.normal(0, 1, 50) for i in range(6)}
    result = dbo.mixture(
        lambda params, rows: jnp.abs(params - rows),
        optax.sgd(1.0),
        sources,
        RNG.normal(0, 1, 100),
        0.0,
        steps=20,
        batch_size=12,
        check=6,
    )
    assert not result.ok
    assert "Warning: the target has only 100 examples" in result.report
    assert "the predictions do not hold" in result.report
