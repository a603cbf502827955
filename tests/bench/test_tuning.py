"""The search for hyperparameters, on losses in closed form."""

import math

import numpy as np
import pytest

from dbojax.bench import tuning

START = {"upper_step": 10.0, "lower_step": 0.1}


def search(loss, start=START, norm=None, **options):
    tuner = tuning.Tuner(start, **options)
    while trials := tuner.ask():
        for number, (values, seed) in reversed(list(enumerate(trials))):
            assert tuner.ask() == trials  # until all are told
            found = loss(seed - tuning.SEED, **values)
            tuner.tell(number, found, 100.0, norm and norm(**values))
    return tuner.choice()


def bowl(seed, upper_step=316.0, lower_step=0.0316):
    """Least at the defaults; lower step sizes above 0.2 diverge."""
    distance = math.log(upper_step / 316) ** 2 + math.log(lower_step / 0.0316) ** 2
    return math.inf if lower_step > 0.2 else 1 + min(distance, 90) + seed / 10


@pytest.mark.parametrize(
    "start", [(10.0, 0.1), (1e4, 10.0), (316.0, 0.0316), (1, 1e-4)]
)
def test_the_default_search_brackets_the_optimum(start):
    choice = search(bowl, dict(zip(START, map(float, start), strict=True)))
    assert list(choice.values.values()) == pytest.approx([316, 0.0316], rel=0.01)
    assert not choice.edges
    assert len({(*each.values.values(), each.seed) for each in choice.tries}) == len(
        choice.tries
    )
    assert len([each for each in choice.tries if each.values == choice.values]) >= 3


@pytest.mark.parametrize("runs", [8, 10, 20, 40, None])
def test_a_row_and_its_control_try_the_same_consensus_steps(runs):
    def loss(seed, gamma, **sizes):
        return bowl(seed, **sizes) + 1 / gamma

    starts = START, {"lower_step": 0.1}
    row, control = (search(loss, s | {"gamma": 0.3}, runs=runs) for s in starts)
    assert row.values["gamma"] == control.values["gamma"] > 0.3
    for name in row.values:
        assert len({each.values[name] for each in row.tries}) > 1


def test_divergences_on_either_side_exclude_a_point_only_at_their_consensus_step():
    def is_excluded(*diverged):  # in half decades: upper step, lower step, gamma
        found = tuning._Search(START | {"gamma": 0.3}, {}, None, lambda _: True, False)
        for place in diverged:
            found.record((0, place), tuning.SEED, math.inf, None)
        return found.is_unsafe((0, (1, 0, 0)))

    assert is_excluded((0, -1, 0), (1, 1, 0))
    assert not is_excluded((0, -1, -1), (1, 1, 0))
    assert not is_excluded((2, -1, 0), (1, 1, 0))


def test_divergences_by_two_different_values_do_not_exclude_the_best_point():
    def loss(seed, upper_step, lower_step, linear_step):
        if lower_step < 0.02 or linear_step > 0.2:
            return math.inf
        return bowl(seed, upper_step, lower_step) + 0.1 / linear_step

    start = {"upper_step": 316.0, "lower_step": 0.0316, "linear_step": 0.1}
    assert search(loss, start).values == start


@pytest.mark.parametrize(("unlucky", "chosen", "seeds"), [(0, 31.6, 8), (4, 10, 20)])
def test_a_limit_that_depends_on_the_seed_takes_more_seeds(unlucky, chosen, seeds):
    def loss(seed, upper_step):
        limit = {unlucky: 50, 15: 20}.get(seed, 200)
        return (
            (1 + 5 / upper_step) * (1 + seed / 50) if upper_step < limit else math.inf
        )

    choice = search(loss, {"upper_step": 1.0})
    assert choice.values == {"upper_step": chosen}
    assert sum(each.values == choice.values for each in choice.tries) == seeds


@pytest.mark.parametrize("runs", [20, 60, None])
def test_a_flat_loss_gets_the_small_end_of_its_plateau(runs):
    def loss(seed, upper_step):  # a seed of the table might fail from 1e4 on
        return 0.5 + seed / 50 + 0.2 / upper_step if upper_step < 2e6 else math.inf

    assert (
        100 <= search(loss, {"upper_step": 10.0}, runs=runs).values["upper_step"] < 1e3
    )


@pytest.mark.parametrize(("noise", "is_exact"), [(0, False), (0.1, True)])
def test_the_last_digits_of_an_exact_loss_decide(noise, is_exact):
    def loss(seed, lower_step):
        return 1 + noise * seed + {0.316: 1e-4, 1: 0}.get(lower_step, 5)

    choice = search(loss, {"lower_step": 0.1}, is_exact=is_exact)
    assert choice.values == {"lower_step": 1}


@pytest.mark.parametrize(("noise", "chosen"), [(0, 1), (0.04, 0.316)])
def test_smaller_steps_win_within_the_noise_of_the_seeds(noise, chosen):
    def loss(seed, lower_step):
        return {0.316: 1.01 + noise * (-1) ** seed, 1: 1.0}.get(lower_step, 5)

    assert search(loss, {"lower_step": 0.1}).values == {"lower_step": chosen}


@pytest.mark.parametrize("runs", [5, 6, 8, 10, 20, None])
def test_a_point_that_works_on_one_seed_only_leaves_runs_to_confirm_another(runs):
    def loss(seed, lower_step):
        fails = lower_step > 2 or (lower_step > 0.5 and seed)
        return math.inf if fails else 1 / lower_step

    choice = search(loss, {"lower_step": 0.316}, runs=runs)
    assert choice.values["lower_step"] < 0.5
    seeds = [each.seed for each in choice.tries if each.values == choice.values]
    assert len(seeds) >= (2 if runs else 8)


def test_a_plateau_of_too_small_steps_is_crossed():
    def loss(seed, upper_step):
        return 1 / (1 + upper_step / 1e4) + (upper_step / 1e6) ** 2

    assert search(loss, {"upper_step": 0.01}).values == {"upper_step": 1e5}


def test_a_narrow_diagonal_valley_is_followed():
    def loss(seed, upper_step, lower_step):
        u, v = math.log10(upper_step), math.log10(lower_step)
        return 1 + 30 * (u + v) ** 2 + (u - 3) ** 2

    assert list(search(loss).values.values()) == pytest.approx([1e3, 1e-3], rel=0.01)


@pytest.mark.parametrize("failure", [math.inf, 99.9], ids=["diverges", "collapses"])
@pytest.mark.parametrize("unlucky", [1, 6])
def test_a_point_that_fails_on_one_seed_is_not_chosen(failure, unlucky):
    def loss(seed, lower_step):
        fails = lower_step > 2 or (lower_step > 0.5 and seed == unlucky)
        return failure if fails else 1 / lower_step

    assert search(loss, {"lower_step": 0.1}).values == {"lower_step": 0.316}


@pytest.mark.parametrize("first", [[1.0, 3.0, 3.0], [1.0, 1.3, 1.0]])
def test_the_mean_of_the_seeds_decides_and_more_seeds_if_they_disagree(first):
    losses = {0.1: [*first, *[3.0] * 5], 0.316: [1.1, *[1.2] * 7]}

    def loss(seed, lower_step):
        return losses.get(lower_step, [30.0] * 8)[seed]

    assert search(loss, {"lower_step": 0.1}).values == {"lower_step": 0.316}


def halves(**values):
    return [round(2 * math.log10(value)) for value in values.values()]


def test_a_small_gain_on_a_large_loss_is_found():
    def loss(seed, upper_step):
        return 100 - 0.05 / (1 + math.log10(upper_step / 1e-3) ** 2)

    assert search(loss, {"upper_step": 1.0}).values == {"upper_step": 1e-3}


@pytest.mark.parametrize(("plateau", "best"), [(101, 0), (91, 0), (90.05, 1)])
def test_the_norm_only_ranks_the_points_with_nearly_the_best_loss(plateau, best):
    def loss(seed, **values):
        [u] = halves(**values)
        return {0: 90, 1: plateau}.get(u, max(plateau, 91) if u > 0 else 95)

    def norm(upper_step):
        return 1 / upper_step

    choice = search(loss, {"upper_step": 0.316}, norm)
    assert halves(**choice.values) == [best]
    assert all(each.norm == norm(**each.values) for each in choice.tries)


def test_one_lost_example_does_not_end_the_walk_on_a_plateau():
    def errors(seed, upper_step):
        [u] = halves(upper_step=upper_step)
        return {-1: 47, 3: 47, 4: 47, 6: 28}.get(u, 46 if u < 7 else math.inf)

    choice = search(errors, {"upper_step": 0.01})
    assert (choice.values, choice.is_idle) == ({"upper_step": 1000}, False)
    assert search(lambda seed, upper_step: 46, {"upper_step": 0.01}).is_idle


def test_a_start_that_depends_on_the_lower_step_is_no_collapse():
    tuner = tuning.Tuner(START)
    while trials := tuner.ask():
        for number, (values, _) in enumerate(trials):
            u, v = halves(**values)
            start = 3 + 7 * (v + 3) ** 2
            tuner.tell(number, start - 0.5 / (1 + (u - 4) ** 2), start)
    choice = tuner.choice()
    assert (halves(**choice.values), choice.bracketed) == ([4, -3], True)
    assert len(choice.tries) < 40


def test_a_failure_of_a_small_lower_step_leaves_the_larger_ones():
    def loss(seed, **values):
        u, v = halves(**values)
        if (u, v) == (2, -3):
            return math.inf if seed else 1.0
        return 2 + (u - 2) ** 2 + (v + 2) ** 2

    assert halves(**search(loss).values) == [2, -2]


def test_a_lucky_point_between_two_collapses_is_not_chosen():
    def loss(seed, **values):
        u, v = halves(**values)
        fails = u > 2 or (u == 2 and v != -2 and seed == 2)
        return math.inf if fails else 10 - 3 * u + (v + 2) ** 2 / 10

    assert halves(**search(loss).values) == [1, -2]


def test_a_seed_with_little_to_gain_does_not_exclude_all_points():
    def loss(seed, **values):
        u, v = halves(**values)
        return 100 - (0.01 if seed == 1 else 10) / (1 + (u - 3) ** 2 + (v + 1) ** 2)

    choice = search(loss)
    assert (halves(**choice.values), choice.bracketed) == ([3, -1], True)


def test_the_search_follows_a_limit_of_stability_to_larger_lower_steps():
    def loss(seed, **values):
        u, v = halves(**values)
        is_stable = u + 2 * v <= -2 and v <= 2
        return 100 - 2 ** (u + 2.5 * v) if is_stable else math.inf

    assert halves(**search(loss).values) == [-6, 2]


def test_the_search_leaves_lower_steps_at_which_x_moves_the_wrong_way():
    def loss(seed, **values):
        u, v = halves(**values)
        effect = 10 ** (min(u, 2) / 2) * (-1 if v >= 1 else 10 ** (v / 2))
        return 100 + effect if u <= 2 and v <= 1 else math.inf

    assert halves(**search(loss).values) == [2, 1]


@pytest.mark.parametrize("runs", [1, 2, 6, 15, 80])
@pytest.mark.parametrize("loss", [bowl, lambda seed, **_: math.inf])
@pytest.mark.parametrize("norm", [None, lambda upper_step, lower_step: lower_step])
def test_a_given_number_of_runs_is_spent_exactly(runs, loss, norm):
    assert len(search(loss, norm=norm, runs=runs).tries) == runs


def test_a_search_that_is_cut_short_names_its_edge():
    assert "largest upper_step" in search(bowl, runs=6).edges
    assert search(bowl, runs=1).edges == ["only upper_step", "only lower_step"]
    assert search(bowl, runs=60).edges == []


def test_a_plateau_of_unreliable_points_does_not_hold_the_search_for_ever():
    def loss(seed, upper_step, lower_step):
        return 100.0 if seed else 50 + lower_step + 1 / upper_step

    choice = search(loss)
    assert len({tuple(each.values.values()) for each in choice.tries}) <= 80
    assert not choice.bracketed


def test_grids_and_integers_are_searched_with_the_step_sizes():
    def loss(seed, lower_step, rounds, rule):
        return bowl(seed, lower_step=lower_step) + abs(rounds - 32) / 50 + (rule != "b")

    start = {"lower_step": 0.1, "rounds": 10}
    choice = search(loss, start, grid={"rule": ["a", "b"]})
    assert choice.values == {"rule": "b", "lower_step": 0.0316, "rounds": 32}
    choice = search(lambda seed, rounds: 1 / rounds, {"rounds": 10})
    assert (choice.values, choice.edges) == ({"rounds": 100}, ["largest rounds"])
    choice = search(bowl, {}, grid={"upper_step": [1, 10, 100]}, runs=12)
    assert (choice.values, choice.edges) == (
        {"upper_step": 100},
        ["largest upper_step"],
    )
    assert len(choice.tries) == 12


def test_no_trial_leaves_the_bounds_of_a_hyperparameter():
    choice = search(lambda seed, b1: 1 + math.log((1 - b1) / 0.011) ** 2, {"b1": 0.9})
    assert choice.values == {"b1": 0.989}
    for sign in 1, -1:
        tries = search(lambda seed, b1, sign=sign: 2 + sign * b1, {"b1": 0.9}).tries
        assert all(0 < each.values["b1"] < 1 for each in tries)
    bounded = {"accepts": lambda values: values["share"] <= 1}
    choice = search(lambda seed, share: 1 / share, {"share": 0.1}, **bounded)
    assert max(each.values["share"] for each in choice.tries) == 1
    assert choice.values == {"share": 1}


def test_the_loss_is_that_of_the_last_quarter_or_the_time_to_a_goal():
    curve = {"step": np.arange(1, 9), "validation_loss": [9, 9, 2, 9, 9, 9, 1, 2.0]}
    assert tuning.loss_of(curve) == tuning.loss_of(curve, goal=1.0) == 1.5
    assert tuning.loss_of(curve, goal=2.0) == 2 * 3 / 8
    assert tuning.loss_of({"validation_loss": [1.0, math.nan]}) == math.inf
