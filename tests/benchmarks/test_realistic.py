"""The rival of the realistic problems, its search, and the cost of a goal."""

import math

import jax
import numpy as np
import pytest

import dbojax as dbo
from benchmarks.ranking.realistic import __main__ as realistic
from benchmarks.ranking.realistic import rival, tasks
from benchmarks.ranking.realistic.tasks import End


def test_the_cost_is_that_of_the_shortest_run_that_ends_at_the_goal():
    losses = {100: 0.5, 25: 4.0, 50: 1.0, 200: 0.7}
    curve = {steps: End(0, loss, 2 * steps) for steps, loss in losses.items()}
    costs = [realistic.cost(curve, goal) for goal in (9, 1, 0.75, 0.4)]
    assert costs == pytest.approx([50, 100, 100 * 2**0.5, math.inf])


def test_the_search_finds_each_choice_and_none_that_fails_on_a_seed():
    def run(steps, seed, s):
        """Larger steps of y are better, but fail on one seed, sooner in a long run."""
        if not steps:
            return End(100.0, 0, 0)
        if s.lower_step * steps > 100 and (seed % 8 == 5 or steps > 100):
            return End(math.inf, 0, 0)
        misses = abs(math.log(s.upper_step)), s.b1, s.feedback[0], 0.1 / s.lower_step
        return End(1 + sum(misses), 0, 0)

    found = rival.tuned(run, rival.Settings(True, 0.01, 0.1), [100, 1600])
    for steps, s in found.items():
        assert (s.b1, s.feedback) == (0.6, rival.FEEDBACK["EF14"])
        assert 0.7 < s.upper_step < 1.5
        assert 50 <= s.lower_step * steps <= 100


@pytest.mark.usefixtures("float32")
def test_the_rival_sends_the_vectors_of_ef_soba_plus_and_learns():
    rng = np.random.default_rng(0)
    inputs = rng.normal(size=(2000, 255))
    task = tasks.ridges((inputs, inputs[:, 0]), [500] * 4)
    run = rival.trainer(task)
    first, last = (run(n, 0, rival.Settings(True, 0.1, 0.1)) for n in (0, 100))
    assert last.test < first.test / 10

    ours = dbo.algorithms.ef_soba_plus(task.problem, 100)
    state, key = task.first(ours, 0)
    traffic = jax.eval_shape(ours.step, key, state, task.sampler()(key, 0))[1].traffic
    # Ours adds a quarter of a vector to these three, and seven numbers.
    assert 1.05 < traffic.total / tasks.WORKERS / (10 * last.kilobytes) < 1.3


def test_the_parts_are_disjoint_and_the_labels_skewed():
    rows = np.arange(4000.0)[:, None], np.arange(4000) % 10
    parts = tasks.ridges(rows, [1000] * 4).parts
    assert len(np.unique(np.hstack([part[0].ravel() for part in parts]))) == 4000
    shares = [np.bincount(own).max() / len(own) for own in parts.lower[1]]
    assert 0.6 < np.median(shares) < 0.9
