"""Reductions over seeds and verdicts, on curves that are written here."""

import math

import pytest

from dbojax.bench import Outcome
from dbojax.bench import statistics as s
from tests.bench.toys import outcome

NAN, INF, SCORE = math.nan, math.inf, "test_accuracy"
GOOD = outcome("good", [0.7, 0.9], [0.85, 0.92], [0.6, 0.88])
SHAKY = outcome("shaky", [0.95, NAN], [0.9, 0.113], [0.9, 0.96], megabytes=0.01)
SLOW = outcome("slow", [0.3, 0.5], [0.3, 0.6], [0.3, 0.55], megabytes=10)


def test_no_seed_leaves_the_statistics():
    assert s.diverged(SHAKY).tolist() == [True, False, False]
    assert s.collapsed(SHAKY, SCORE).tolist() == [False, True, False]
    assert s.final(SHAKY, SCORE).tolist() == [0.1, 0.113, 0.96]
    assert s.worst(SHAKY, SCORE) == 0.1
    assert s.cost_to(SHAKY, SCORE, 0.8).tolist() == [INF, INF, 0.01]
    assert s.failures(SHAKY, SCORE) == "1 of 3 seeds diverged, 1 of 3 seeds collapsed"


@pytest.mark.parametrize(
    ("arrivals", "wanted"),
    [([3], 3), ([3, 1], 3), ([1, INF, 2], 2), ([INF, 1, 4, 2], 4), ([1, INF], INF)],
)
def test_a_cost_is_that_by_which_over_half_of_the_seeds_have_arrived(arrivals, wanted):
    runs = ([0.9 if k >= at else 0.5 for k in range(1, 5)] for at in arrivals)
    assert outcome("a", *runs).cost_to(SCORE, 0.8, "total_megabytes") == wanted


def test_costs_count_both_directions_unless_asked():
    assert s.cost_to(GOOD, SCORE, 0.8).tolist() == [2, 1, 2]
    assert s.cost_to(GOOD, SCORE, 0.8, "megabytes").tolist() == [0.1, 0.05, 0.1]


@pytest.mark.parametrize(
    ("score", "stated", "sign"),
    [
        ("test_mse", {}, -1),
        ("test_r2", {}, 1),
        ("reward", {"reward": True}, 1),
        ("one_minus_accuracy", {"one_minus_accuracy": False}, -1),
    ],
)
def test_a_positive_gain_is_better_in_either_direction(score, stated, sign):
    options = {"score": score, "start": 0.5, "maximize": stated}
    ours, control = (outcome("", [0.5 + sign * by], **options) for by in (0.3, 0.1))
    assert s.gain(ours, control, score) == pytest.approx([0.2])
    assert s.near_best([ours, control], score) == pytest.approx(
        0.98 * (0.5 + sign * 0.3) + 0.01 * (not s.is_percent(score))
    )
    assert s.higher("", ours, control, score).verdict == "reproduced"
    assert s.higher("", control, ours, score).verdict == "not reproduced"


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ([94.12, 95.3, 93.0], "94.1 ± 1.2"),
        ([50.0, 90.0], "70 ± 28"),
        ([0.5012, 0.5112], "0.506 ± 0.007"),
        ([41234.0, 52345.0], "47000 ± 8000"),
        ([1.2e-7, 1.8e-7], "(1.5 ± 0.4)e-7"),
        ([0.123456], "0.123"),
        ([2.0001e9], "2e9"),
        ([2.0, 2.0], "2.00 ± 0.00"),
        ([0.0, 0.0], "0 ± 0"),
        ([10.0, 64.0, 85.0], "53 ± 39"),
    ],
)
def test_the_deviation_decides_the_digits(values, text):
    assert s.spread(values) == text


def test_verdicts_follow_their_criteria():
    near = outcome("near", [0.89], [0.93], [0.86])
    claims = [
        (s.higher("", GOOD, near), True),
        (s.higher("", GOOD, near, every_seed=True), False),
        (s.higher("", GOOD, near, by=0.01), False),
        (s.higher("", near, outcome("", *[[0.95, 0.5]] * 3), at_best=True), False),
        (s.within("", near, GOOD, margin=0.01, least=0.8), True),
        (s.within("", near, GOOD, margin=0.005, least=0.8), False),
        (s.within("", SLOW, SLOW, margin=0.01, least=0.8), None),
        (s.reaches("", GOOD, target=0.89), True),
        (s.reaches("", GOOD, target=0.89, every_seed=True), False),
        (s.cheaper("", GOOD, SLOW, target=0.5, factor=20), True),
        (s.cheaper("", GOOD, SLOW, target=0.5, factor=21), False),
        # A rival that never arrives has spent 20 MB.
        (s.cheaper("", GOOD, SLOW, target=0.8, factor=10), True),
        (s.cheaper("", GOOD, SLOW, target=0.8, factor=11), None),
        (s.cheaper("", SLOW, GOOD, target=0.8, factor=1), False),
        (s.cheaper("", GOOD, SLOW, target=0.99, factor=1), None),
        (s.at_equal(s.higher("", GOOD, SLOW), GOOD, SLOW, "seconds"), True),
        (s.at_equal(s.higher("", SLOW, near, by=-1), SLOW, near, "seconds"), None),
    ]
    assert [claim.held for claim, _ in claims] == [held for _, held in claims]


def test_wins_count_seeds_and_ignore_the_mean():
    ours = outcome("ours", [0.81], [0.81], [0.5], [0.8])
    rival = outcome("rival", *[[0.8]] * 4)
    two, three = (s.higher("", ours, rival, wins=k) for k in (2, 3))
    assert (s.higher("", ours, rival).held, two.held, three.held) == (
        False,
        True,
        False,
    )
    assert "ahead on 2. Required: better on 3 of 4 seeds." in three.evidence
    assert s.higher("", ours, rival, wins=3, by=-0.01).held
    assert s.higher("", SHAKY, SLOW, wins=1).held is False


def test_broken_seeds_refute_our_claim_and_void_the_rivals():
    assert s.higher("", GOOD, SHAKY).verdict == "inconclusive"
    assert s.higher("", SHAKY, SLOW, by=-1).verdict == "not reproduced"
    lost = outcome("lost", *[[0.9, NAN]] * 3)
    assert s.higher("", lost, SHAKY, least=0.99).verdict == "not reproduced"
    # The baseline wins even with its broken seeds.
    assert s.higher("", outcome("", *[[0.3]] * 3), SHAKY).verdict == "not reproduced"
    assert "1 of 3 seeds diverged" in s.reaches("", SHAKY, target=0).evidence


@pytest.mark.parametrize(
    ("parts", "every"),
    [
        ([True, True], True),
        ([True, None], None),
        ([False, None], False),
        ([False, True], False),
        ([], None),
    ],
)
def test_combined_verdicts(parts, every):
    claims = [s.Claim("", held, "A. Required: 0.5 more.") for held in parts]
    assert s.all_of("", claims).held == every


def test_medians_ignore_one_far_seed():
    ours = outcome("ours", [0.81], [0.81], [0.5])
    rival = outcome("rival", *[[0.8]] * 3)
    assert not s.higher("", ours, rival).held
    claim = s.higher("", ours, rival, medians=True)
    assert claim.held
    assert claim.evidence == "ours: 81 %; rival: 80 %. Required: the better median."


def test_new_evidence_still_names_broken_runs():
    claim = s.reworded(s.higher("", SHAKY, SLOW), "Short.", [SHAKY, SLOW], SCORE)
    assert claim.held is False
    assert claim.evidence == f"Short. With shaky, {s.failures(SHAKY, SCORE)}."


@pytest.mark.parametrize(
    ("accuracies", "losses", "wanted"),
    [
        ([0.5, 0.6, 0.7, 0.8], [4, 3, 2, 1], True),
        ([0.5, 0.7, 0.8, 0.801], [4, 3, 2, 1], False),
        ([0.5, 0.8, 0.7, 0.8], [4, 1, 1, 1.1], False),  # the test score jitters
        ([0.5, 0.6, 0.7, 0.8, 0.8, 0.6, 0.8, 0.8], [4, 3, 2, 1, 1, 3, 1, 1], False),
    ],
)
def test_a_curve_that_still_rises_is_noticed(accuracies, losses, wanted):
    curve = {"test_accuracy": accuracies, "validation_loss": losses}
    start = {"test_accuracy": 0.1, "validation_loss": 5}
    rising = Outcome("a", "a", False, (0, 0), [], [curve], [start])
    assert s.still_improves(rising, "test_accuracy") == wanted
