"""`messages` gives all methods one compressor, and a row says what bypasses it."""

import dataclasses
import functools

import jax
import numpy as np
import pytest

import dbojax as dbo
from dbojax import bench
from dbojax.bench import _systems, running, tuning
from dbojax.bench.engine.training import Trained, Trainer
from dbojax.bench.registry.trainers import Trainers
from tests.bench import toys

pytestmark = pytest.mark.usefixtures("bench_on_one_device", "float32")

SIZES = ":upper_step=0.02:lower_step=0.05"
# With `messages`, at least 5 % of these methods' bytes bypass the compressor.
PARTLY = {"ef_sgd", "one_bit_adam"}  # the second takes no compressor


@pytest.fixture
def float32():
    """The shares of dense numbers are those of JAX's default precision."""
    with jax.enable_x64(False):
        yield


def notes_without_training(experiment):
    """Return the notes on messages that the first row gets from its traces alone."""
    [job] = running.jobs_of(experiment)
    entry = job.trainers.entries[0]
    trainer = job.trainers[entry]
    run = job.trainers.run(0, job.plans[entry.name].example)
    sent = trainer.parts(run).step.results[1]["traffic"].total
    trained = Trained(
        {"total_megabytes": [sent]},
        {},
        None,
        (),
        trainer._bypassing(run, 1, np.zeros(2)),
    )
    return trained.bypassing, list(job._message_notes(entry, [trained]))


@pytest.mark.filterwarnings("ignore::dbojax.BiasWarning")
@pytest.mark.parametrize(
    "name", ["c2dfb", "ef_soba", "cd_adam", "ef_sgd", "one_bit_adam"]
)
def test_a_method_compresses_all_that_it_sends_or_says_so(name):
    experiment = toys.experiment(
        task=toys.pull(1000), methods=[name], messages="blockwise", batch_size=2
    )
    share, notes = notes_without_training(experiment)
    is_measured = bench.METHODS[name].compresses
    assert (share is not None) == is_measured
    assert any("bypass the compressor" in note for note in notes) == (name in PARTLY)
    assert not is_measured or (share >= 0.05) == (name in PARTLY)


@pytest.mark.parametrize("messages", ["random_k:0.1", "top_k:0.1"])
def test_every_method_takes_an_unbiased_compressor_and_a_biased_one(messages):
    methods = list(bench.METHODS)
    experiment = toys.experiment(task=toys.pull(20), methods=methods, messages=messages)
    trainers = Trainers(experiment)
    for entry in trainers.entries:
        trainers[entry].program(trainers.run(0, {}))  # warnings are errors
        assert entry.compression == (messages if entry.method.compresses else "none")


def test_the_share_of_a_dense_downlink_is_measured_once(tmp_path, monkeypatch):
    experiment = toys.experiment(task=toys.pull(100), methods=["ef_soba" + SIZES])
    results = bench.run(experiment, out=tmp_path)
    [outcome] = results.comparisons[0].outcomes
    # Each of 20 steps sends x, y and z dense to four workers.
    share = 20 * 4 * 3 * 100 * 4 / (1e6 * outcome.mean("total_megabytes"))
    assert share > 0.8
    note = f"{100 * share:.0f} % of its bytes bypass the compressor"
    note += ", dense or in a fixed format"
    assert outcome.notes == (note,)
    assert note in str(results)
    monkeypatch.setattr(Trainer, "_bypassing", None)
    again = bench.run(experiment, out=tmp_path)
    assert (again.computed, again.comparisons[0].outcomes[0].notes) == (0, (note,))


def test_a_method_that_rejects_the_measurement_still_runs(failing_checks):
    own = dbo.compressors.top_k(0.5)

    def particular(setting):
        assert setting.compressor is own
        return dbo.algorithms.soba(
            setting.problem, channel=setting.server, **setting.step_sizes
        )

    experiment = toys.experiment(
        methods=[particular], messages=own, step_sizes={"particular": (0.1, 0.05)}
    )
    [outcome] = bench.run(experiment).comparisons[0].outcomes
    assert (outcome.title, outcome.notes) == ("particular, own compressor", ())
    assert outcome.mean("validation_loss") < outcome.untrained[0]["validation_loss"]


def setting_with(compressor, **changes):
    trainers = Trainers(toys.experiment(methods=["ef_soba"], **changes))
    return bench.Setting(
        **vars(trainers[trainers.entries[0]].setting) | {"compressor": compressor}
    )


@pytest.mark.parametrize(
    "compressor", [None, dbo.compressors.top_k(0.25), dbo.compressors.random_k(0.5)]
)
def test_a_settings_server_compresses_both_ways_and_finds_the_mean(compressor):
    channel = setting_with(compressor).server
    v = jax.random.normal(jax.random.key(0), (4, 16))
    state, send = channel.init(0 * v), jax.jit(channel.send)
    for step in range(120):
        mean, state, sent = send(jax.random.key(step), v, state)
    np.testing.assert_allclose(mean, np.tile(v.mean(0), (4, 1)), atol=1e-4)
    assert sent.message == sent.down
    assert (sent.down == 16 * 4) == (compressor is None)


def test_rows_keep_their_own_compressors_and_name_a_dense_one():
    methods = "soba", "soba+none", "sparkle+sign", "fg2u"
    rows = Trainers(toys.experiment(methods=methods, messages="int8")).entries
    assert [row.title for row in rows] == [
        "SOBA, int8", "SOBA, dense", "SPARKLE-ED, sign", "(FG)²U",
    ]  # fmt: skip
    with pytest.raises(ValueError, match="`messages` replaces `compressor`"):
        bench.Experiment(messages="int8", compressor="sign")
    with pytest.raises(ValueError, match="`messages` must be a string or a compressor"):
        bench.Experiment(messages=3)
    with pytest.raises(ValueError, match="Leave out `messages`"):
        _systems.selected(messages="int8")


def gossiping(setting):
    return dbo.algorithms.d_soba(
        setting.problem, channel=setting.channel, **setting.step_sizes
    )


def serving(setting):
    return dbo.algorithms.soba(
        setting.problem, channel=setting.server, **setting.step_sizes
    )


def test_the_tuning_reaches_the_consensus_step_of_each_row_that_gossips():
    reached = "c2dfb", "c2dfb_adaptive_x", "sparkle+sign", "lead_soba", gossiping
    others = "c2dfb_plus", "ef_soba", "sparkle+none", "c2dfb:gamma=0.2", serving

    def plans(**options):
        experiment = toys.experiment(methods=reached + others, **options)
        [job] = running.jobs_of(experiment)
        return list(job.plans.values())

    def starts(**options):
        return [plan.start.get("gamma") for plan in plans(**options)]

    assert starts(messages="int8") == [0.3] * 5 + [None] * 5
    assert starts(messages="int8", gamma=0.5) == [None] * 10
    assert starts(compressor="int8") == [None] * 10
    found = starts(compressor="top_k:0.1", search=["gamma"])
    assert found[2] == 0.3  # that of `sign`
    assert found[0] == found[1] == found[4] == pytest.approx(min(0.3, 1.5 / 4))
    assert found[5:] == [None] * 5
    gridded = plans(messages="int8", grid={"gamma": [0.5, 1]})
    assert [p.grid.get("gamma") for p in gridded] == [[0.5, 1]] * 5 + [None] * 5
    assert not any("gamma" in plan.start for plan in gridded)
    with pytest.raises(ValueError, match=r"`gamma` must be in \(0, 1\], got 2"):
        Trainers(toys.experiment(methods=["sparkle+sign"], grid={"gamma": [0.5, 2]}))


def test_a_tuned_consensus_step_is_the_one_that_runs():
    run = functools.partial(
        toys.experiment, task=toys.pull(4), compressor="top_k:0.5", seeds=1,
        methods=[gossiping], step_sizes={"gossiping": (0.05, 0.1)},
    )  # fmt: skip
    [tuned] = bench.run(run(grid={"gamma": [0.1, 0.7]})).comparisons[0].outcomes
    [given] = bench.run(run(gamma=tuned.keywords["gamma"])).comparisons[0].outcomes
    assert len({trial.loss for trial in tuned.trials[:2]}) == 2
    assert tuned.curves[0]["validation_loss"] == given.curves[0]["validation_loss"]
    assert not given.notes
    sent = len(tuned.trials) * tuned.mean("total_megabytes")
    assert tuned._search.megabytes == pytest.approx(sent)
    [default] = bench.run(run()).comparisons[0].outcomes
    assert default.notes == ("consensus step 0.3 (`setting.gamma`), not tuned",)


def test_a_users_keyword_gamma_keeps_its_default_and_a_caption_no_tuned_value():
    def own(setting, gamma=0.6):
        return gossiping(dataclasses.replace(setting, gamma=gamma))

    def other(setting, gamma=5.0):
        return gossiping(setting)

    [job] = running.jobs_of(toys.experiment(methods=[own, other], messages="sign"))
    assert [plan.start.get("gamma") for plan in job.plans.values()] == [0.6, None]
    given = {"methods": [own], "step_sizes": {"own": (0.05, 0.1)}, "seeds": 1}
    given |= {"task": toys.pull(4), "compressor": "top_k:0.5"}
    [outcome] = bench.run(toys.experiment(**given)).comparisons[0].outcomes
    assert outcome.notes == ("consensus step 0.6 (its `gamma`), not tuned",)
    tuned = toys.experiment(**given, gamma=0.123, grid={"gamma": [0.1, 0.7]})
    assert "0.123" not in str(bench.run(tuned))


@pytest.mark.parametrize(
    ("start", "best", "tried"),
    [
        (0.3, 1.0, {0.3, 0.575, 0.811, 1.0}),
        (1.0, 1.0, {0.316, 1.0}),
        (0.95, 1.0, {0.95, 1.0}),
    ],
)
def test_the_search_for_the_consensus_step_ends_at_one(start, best, tried):
    tuner = tuning.Tuner({"gamma": start})
    while trials := tuner.ask():
        for number, (values, _) in enumerate(trials):
            tuner.tell(number, 2 - values["gamma"], 3.0)
    choice = tuner.choice()
    first = [each.values["gamma"] for each in choice.tries if each.seed == tuning.SEED]
    assert (choice.values, choice.edges) == ({"gamma": best}, [])
    assert len(first) == len(set(first))
    assert set(first) == tried
