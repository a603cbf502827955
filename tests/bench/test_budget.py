"""With a budget, each run takes the steps that fit."""

import numpy as np
import pytest

import dbojax as dbo
from dbojax import bench
from dbojax.bench import _budget, running, statistics
from dbojax.bench.engine.training import Trainer
from dbojax.bench.report import tables
from tests.bench import toys

pytestmark = pytest.mark.usefixtures("bench_on_one_device")


def test_trials_and_rows_fill_a_budget_of_rounds(monkeypatch):
    ends, lengths, train = set(), set(), Trainer.train

    def recorded(*arguments):
        runs = train(*arguments)
        ends.update((run.curve["step"][-1], run.curve["rounds"][-1]) for run in runs)
        return runs

    def repeating(s, times=1):
        lengths.add(s.steps)
        metrics = {"traffic": dbo.Traffic(1, 1, times), "calls": dbo.Calls(1)}
        method = dbo.algorithms.c_soba(s.problem, **s.step_sizes)
        return dbo.Algorithm(method.init, lambda key, state, batch: (state, metrics))

    monkeypatch.setattr(Trainer, "train", recorded)
    sizes = dict.fromkeys(["soba", "repeating"], (1.0, 0.1))
    options = {"grid": {"times": [5, 7]}, "tune": 2, "step_sizes": sizes, "jobs": 1}
    given = toys.experiment(methods=["soba", repeating], budget="rounds:47", **options)
    [table] = bench.run(given).comparisons
    assert ends == {(23, 46), (9, 45), (6, 42)}
    assert lengths >= {9, 6}  # for the method's schedules
    header, first, _ = tables.cells(table)
    row = dict(zip(header, first, strict=True))
    assert (row["steps"], row["rounds"]) == ("23", "46")
    assert "oracle calls" in row
    assert "a budget of 47 rounds, 2 seeds" in tables.caption(table)
    assert "20 steps" not in tables.caption(table)


@pytest.mark.parametrize(
    ("unit", "amount", "columns"),
    [
        ("megabytes", 0.0106, ["total_megabytes"]),  # ten steps without early stopping
        ("oracle_calls", 48, ["gradients", "products"]),
    ],
)
def test_other_budgets_leave_less_than_a_step(unit, amount, columns):
    given = toys.experiment(budget=f"{unit}:{amount}", hold_out=0.3, seeds=1)
    [row] = bench.run(given).comparisons[0].outcomes
    spent = sum(map(row.mean, columns))
    assert 0 <= amount - spent < spent / row.mean("step")


def test_rounding_costs_no_step():
    assert _budget.parsed("megabytes:0.3").steps(0.1, 0, 20) == 3


def test_a_method_that_sends_nothing_keeps_its_steps():
    given = toys.experiment(methods=["unrolled_alone"], budget="rounds:4")
    [row] = next(running.jobs_of(given)).rows
    assert row.expected == row.runs * given.steps


def growing(s):
    return dbo.algorithms.c2dfb(
        s.problem, graph=s.mix, inner_steps=s.steps, **s.step_sizes
    )


@pytest.mark.parametrize(
    ("method", "budget", "message"),
    [
        ("soba", "rounds:1", "must cover one step, which takes 2; got 1 rounds"),
        ("personal", "oracle_calls:99", "that a method does not count"),
        ("one_bit_adam", "megabytes:1", "with a dense warm-up"),
        (growing, "rounds:99", "does not depend on `setting.steps`"),
    ],
)
def test_a_budget_that_cannot_be_kept_is_refused(method, budget, message):
    with pytest.raises(ValueError, match=message):
        bench.run(toys.experiment(methods=[method], budget=budget))


def test_a_seed_with_fewer_evaluations_keeps_its_last_score():
    row = toys.outcome("a", [0.5, 0.6, 0.7], [0.5, 0.8], [0.5, np.nan])
    assert statistics.over_time(row, "test_accuracy")[-1].tolist() == [0.7, 0.8, 0.1]
