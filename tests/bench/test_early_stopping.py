"""Held-out upper samples select the iterate of a benchmark; inputs can be centered."""

import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax import bench
from dbojax.bench.engine import checkpoints
from dbojax.bench.registry.problems import Problems
from dbojax.data import _holdout


def test_each_upper_sample_is_kept_or_held_out():
    parts = [np.arange(1.0, 11), np.arange(11.0, 16), np.array([16.0])]
    data = dbo.shards(parts, parts, by_size=True)
    (kept, lower), held = _holdout.split(data, 0.6)
    assert lower is data.lower
    assert np.count_nonzero(held.mask, 1).tolist() == [6, 3, 0]
    assert kept.mask[0].max() == lower.mask[0, 0]
    np.testing.assert_allclose(held.mask[:, 0], [2, 1, 0])
    both = [each.data[each.mask > 0] for each in (kept, held)]
    assert sorted(np.hstack(both)) == list(range(1, 17))
    rows = np.arange(20).reshape(2, 10)
    (kept, _), held = _holdout.split(dbo.Batch(rows, None), 0.2)
    assert held.shape == (2, 2)
    np.testing.assert_array_equal(np.sort(np.hstack([kept, held])), rows)
    for given, message in [
        ((rows, 0.2), "own samples"),
        ((data, 1), r"in \(0, 1\)"),
        ((data, 0.01), "selects no sample"),
    ]:
        with pytest.raises(ValueError, match=message):
            _holdout.split(*given)


@pytest.mark.usefixtures("bench_on_one_device")
def test_the_best_iterate_is_reported_also_after_a_kill(tmp_path, monkeypatch):
    def counting(setting):
        def step(key, state, batch):
            assert batch.upper.shape == (2, 4)
            return state._replace(x=state.x + 1), {"traffic": dbo.Traffic(1, 100, 1)}

        return dbo.Algorithm(dbo.base.Variables, step)

    problem = dbo.Problem(*[lambda x, y, rows: jnp.mean((x - rows) ** 2)] * 2)
    rows = np.full((2, 5), 2.0)
    experiment = bench.Experiment(
        task=dbo.tasks.from_problem(problem, 0.0, 0.0, dbo.Batch(rows, rows), 9.0),
        methods=[bench.Method("counting", counting, "server", tuned=())],
        steps=5, seeds=1, controls="none", hold_out=0.2,
    )  # fmt: skip
    slices = []

    def killed_once(steps, seconds):
        slices.append(steps)
        if len(slices) == 4:
            raise KeyboardInterrupt
        return 1

    monkeypatch.setattr(checkpoints, "INTERVAL", 0)
    monkeypatch.setattr(checkpoints, "next_slice", killed_once)
    monkeypatch.setattr(bench.report, "write", lambda *_: None)
    with pytest.raises(KeyboardInterrupt):
        bench.run(experiment, out=tmp_path)
    [outcome] = bench.run(experiment, out=tmp_path).comparisons[0].outcomes
    assert len(slices) == 5
    assert outcome.curves[0]["held_out_loss"] == [1, 0, 0, 0, 0]
    assert outcome.curves[0]["test_loss"] == [64, 49, 49, 49, 49]
    assert outcome.solutions[0][0].tolist() == [2, 2]
    assert outcome.curves[0]["total_megabytes"][-1] == 5 * (100 + 2 * 2 * 8) / 1e6


@pytest.mark.usefixtures("bench_on_one_device")
def test_a_lower_loss_with_more_errors_is_passed_over(tmp_path, monkeypatch):
    margins = jnp.array([[0.1, 0.1], [9, -0.01], [0.2, 0.2]])  # by step and class

    def scripted(setting):
        def step(key, state, batch):
            y = state.y.at[:].set(jnp.diag(margins[state.x[0, 0].astype(int)]))
            return state._replace(x=state.x + 1, y=y), {"traffic": dbo.Traffic(1, 0, 1)}

        return dbo.Algorithm(dbo.base.Variables, step)

    labels = np.arange(400) % 2
    experiment = bench.Experiment(
        data=dbo.data.Dataset(np.eye(2)[labels], labels, 2, "two"), nodes=2,
        methods=[bench.Method("scripted", scripted, "server", tuned=())],
        steps=3, seeds=1, controls="none",
    )  # fmt: skip
    monkeypatch.setattr(bench.report, "write", lambda *_: None)
    [curve] = bench.run(experiment, out=tmp_path).comparisons[0].outcomes[0].curves
    assert curve["test_accuracy"] == curve["held_out_accuracy"] == [1, 1, 1]
    losses = np.logaddexp(0, [-0.1, -0.1, -0.2])
    np.testing.assert_allclose(curve["held_out_loss"], losses, rtol=1e-6)
    assert curve["total_megabytes"][-1] == pytest.approx(3 * 2 * 2 * 2 * 8 / 1e6)


def test_tuning_has_the_held_out_accuracy_of_all_sites(tmp_path):
    rows = [
        f"{i % 7},{label},{site}" for site, label in ("ap", "bq") for i in range(90)
    ]
    (file := tmp_path / "rows.csv").write_text("\n".join(["u,label,site", *rows]))
    experiment = bench.Experiment(data=file, label="label", partition="column:site")
    scores = Problems(experiment, False).instance(bench.tuning.SEED).scorer.untrained()
    assert scores["held_out_accuracy"] == 0.5  # each site has one class


def test_all_inputs_lose_the_mean_of_the_training_samples():
    plain, centered = (
        Problems(bench.Experiment(center=center), False).instance(0).task
        for center in (None, "mean")
    )
    mean = np.asarray(plain.batch.lower.inputs)[plain.batch.lower.mask > 0].mean(0)
    pairs = zip(
        (*plain.batch, plain.test), (*centered.batch, centered.test), strict=True
    )
    for old, new in pairs:
        shift = np.asarray(old.mask > 0)[..., None] * mean
        np.testing.assert_allclose(new.inputs, old.inputs - shift, atol=1e-6)
