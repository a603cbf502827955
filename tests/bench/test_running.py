"""Benchmarks from end to end, with components from a user's file."""

import csv
import dataclasses
import functools
import inspect
import warnings

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax import bench, cli
from dbojax.bench import Experiment, command, experiment_files, statistics
from dbojax.bench._outcomes import in_cpu_time
from dbojax.bench.engine import scoring, training
from dbojax.bench.registry import tasks
from dbojax.bench.registry.problems import Problems
from dbojax.bench.registry.trainers import Trainers
from dbojax.bench.report import tables
from tests.bench import toys

OWN = """
import dbojax as dbo

def mine(setting):
    return dbo.algorithms.d_soba(
        setting.problem, channel=setting.channel, **setting.step_sizes)

def half():
    return dbo.compressors.top_k(0.5)

def task(shards, seed):
    return dbo.tasks.coefficient_tuning(shards, ridge=2.0)
"""


def without_times(results):
    return [row | {"seconds": 0} for row in results.rows()]


def test_scores_are_means_over_the_nodes_own_models():
    def score(x, y, batch, test):
        return {"validation_loss": (x + y) ** 2}

    task = toys.ridge(0)._replace(score=score)
    scores = scoring.Scorer(task, tested=True)(jnp.ones(1), jnp.array([0.0, 2.0]))
    assert scores.pop("consensus_x") == 0
    assert abs(scores.pop("consensus_y") ** 2 - 2) < 1e-6
    assert scores == {"validation_loss": (1 + 9) / 2, "mean_model_validation_loss": 4}


def test_c2dfb_is_scored_at_the_model_that_saw_no_validation_data():
    name, task = "c2dfb:penalty=1:inner_steps=3+none", toys.ridge(0)
    sizes = {name: (0.5, 0.05), f"frozen {name}": (0, 0.05)}
    changes = {"methods": [name], "seeds": 1, "controls": None, "step_sizes": sizes}
    results = bench.run(toys.experiment(**changes))
    [comparison], ring = results.comparisons, dbo.topology.ring(toys.N)
    plain = dbo.algorithms.c2dfb(
        task.problem,
        graph=ring,
        upper_step=0.5,
        lower_step=0.05,
        penalty=1,
        inner_steps=3,
    )
    start = plain.init(*dbo.replicate((task.x0, task.y0), toys.N))
    state, _ = dbo.run(plain, jax.random.key(0), start, task.batch, 20)
    at_z, at_y = (
        np.mean([toys.squared_error(None, row, task.test) for row in np.asarray(rows)])
        for rows in (state.z, state.y)
    )
    assert comparison.outcomes[0].mean("test_loss") == pytest.approx(at_z)
    assert at_z != pytest.approx(at_y, rel=0.1)
    header, ours, _ = tables.cells(comparison)
    assert float(ours[header.index("gain")]) > 0
    assert not {"digits", "partition"} & set(results.to_latex().split())


def test_given_step_sizes_win_and_other_rows_are_tuned():
    def fixed(s):
        sizes = {"upper_step": 1.0, "lower_step": 0.1}
        return dbo.algorithms.soba(s.problem, channel=dbo.channels.server(), **sizes)

    methods = "soba", "soba:upper_step=2", bench.Method("free", fixed, tuned=())
    experiment = toys.experiment(
        methods=methods, tune=3, controls="each", search=["lower_step"], seeds=1,
        step_sizes={"soba": (0.7, 0.02), "frozen soba": (0, 0.1)},
    )  # fmt: skip
    given, half, free, frozen, _, blind = bench.run(experiment).comparisons[0].outcomes
    assert (given.step_sizes, given.trials) == ((0.7, 0.02), [])
    assert given.notes == ("given step sizes",)
    assert [upper for (upper, _), _ in half.trials] == [2, 2, 2]
    assert (free.trials, free.notes) == ([], ("needs no step sizes",))
    assert blind.mean("test_loss") == pytest.approx(frozen.mean("test_loss"))
    assert free.mean("test_loss") < blind.mean("test_loss")


@pytest.mark.slow
def test_a_sweep_has_columns_one_target_and_computes_a_baseline_once(tmp_path):
    own = {"half": dbo.compressors.random_k(2), "quarter": "random_k:1"}
    experiment = toys.experiment(
        methods=["c_soba", "soba"], keywords={"upper_step": 1, "lower_step": 0.05},
        sweep={"noise": [0.1, 0.2], "compressor": own}, seeds=1,
    )  # fmt: skip
    results = bench.run(experiment, out=tmp_path)
    assert (results.computed, results.reused) == (6, 2)
    frame = results.to_frame()
    assert not frame.duplicated(["method", "noise", "compressor", "step"]).any()
    assert not frame.duplicated(["method", "experiment", "step"]).any()
    assert set(frame.compressor) == set(own)
    assert len({each.target for each in results.comparisons}) == 1
    header, *rows = tables.cells(*results.comparisons)
    assert header[:2] == ["method", "noise"]
    assert [row[0] for row in rows[:3]] == [
        "C-SOBA, half",
        "C-SOBA, random 1",
        "C-SOBA, half",
    ]
    assert len(rows) == 6
    ticks = results.figure("sweep").axes[0].get_xticklabels()
    assert [tick.get_text() for tick in ticks] == list(own)
    assert b"/Type3" not in (tmp_path / "sweep.pdf").read_bytes()


def test_experiments_with_one_title_are_told_apart():
    ring, complete = (Experiment(graph=graph) for graph in ("ring", "complete"))
    found = bench.sweeps.differences("AAAB", [ring, complete, ring, ring])
    assert found == ["graph ring", "graph complete", "graph ring, experiment 3", ""]


def test_objects_stand_for_names():
    rng = np.random.default_rng(0)
    inputs = rng.normal(size=(300, 3))
    experiment = Experiment(
        task=functools.partial(dbo.tasks.hyper_representation, ridge=0.1),
        data=dbo.data.Dataset(inputs, 1e3 * inputs[:, 0], 0, "prices"),
        model=nn.Dense(2),
        graph=dbo.topology.complete(11),
        partition=dbo.data.split_evenly,
        compressor=dbo.compressors.identity(),
        methods=[lambda s: bench.METHODS["d_soba"].build(s)],
        keywords={"upper_step": 0.3, "lower_step": 0.3},
        controls="none",
        seeds=1,
    )
    [comparison] = bench.run(experiment).comparisons
    assert (comparison.score, comparison.experiment.nodes) == ("test_mse", 11)
    assert comparison.outcomes[0].mean("test_mse") < 0.1 * 1e6
    assert "hyper_representation:ridge=0.1 with Dense on prices" in (
        tables.caption(comparison)
    )
    with pytest.raises(ValueError, match="has fixed step sizes"):
        Experiment(methods=[dbo.Algorithm(id, id)])


def test_a_task_takes_a_model_and_names_its_score():
    def task(model, seed):
        own = toys.ridge(seed)
        y0 = model.init(jax.random.key(seed), own.test[0])

        def loss(x, y, rows):
            return jnp.mean((model.apply(y, rows[0])[:, 0] - rows[1]) ** 2)

        def score(x, y, test):
            return {"reward": -loss(x, y, test), "a_second": 0.0}

        problem, options = dbo.Problem(loss, loss), {"score": score, "maximize": True}
        return dbo.tasks.from_problem(problem, (), y0, own.batch, own.test, **options)

    def adam(s):
        return dbo.algorithms.single_level(s.problem, optax.adam(s.lower_step))

    methods = [bench.Method("Adam", adam, "server", bilevel=False)]
    changes = {"methods": methods, "grid": {"lower_step": [1e-9, 0.2]}, "seeds": 1}
    results = bench.run(toys.experiment(task=task, model=nn.Dense(1), **changes))
    [comparison] = results.comparisons
    assert (comparison.score, comparison.outcomes[0].step_sizes) == ("reward", (0, 0.2))
    assert not statistics.failures(comparison.outcomes[0], "reward")
    assert "higher is better" in " ".join(str(results).split())


@pytest.mark.slow
def test_a_table_with_a_real_target_and_a_known_solution(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(command, "cache_compilations", lambda: None)
    rows = np.random.default_rng(0).random((200, 2))
    lines = [f"{a:.4f},{b:.4f},{3e5 + 1e5 * a:.0f}" for a, b in rows]
    (tmp_path / "prices.csv").write_text("\n".join(["a,b,price", *lines]))
    flags = [
        "bench",
        "--nodes",
        "11",
        "--steps",
        "200",
        "--seeds",
        "1",
        "--controls",
        "none",
        "--out",
    ]
    prices = f"--data {tmp_path}/prices.csv --label price"
    for more, score, most in (
        (prices, "test_mse", 2e7),
        ("--task quadratic", "hypergradient_norm", 0.002),
    ):
        method = "--methods soba:upper_step=1:lower_step=0.3"
        assert cli.main([*flags, f"{tmp_path}/out", *f"{more} {method}".split()]) == 0
        with open(tmp_path / "out/results.csv") as file:
            assert float([*csv.DictReader(file)][-1][score]) < most
    assert "The label price is read as a number." in " ".join(
        capsys.readouterr().out.split()
    )


def test_every_task_factory_can_enter():
    builds = {getattr(f.build, "func", f.build).__name__ for f in tasks.TASKS.values()}
    functions = {
        n for n in dbo.tasks.__all__ if inspect.isfunction(getattr(dbo.tasks, n))
    }
    # These two take a user's objectives, and enter as the task that they return.
    assert functions - builds == {"from_problem", "source_weights", "at_mean", "mlp"}
    rows = [np.full(4, float(k)) for k in range(toys.N)]
    task = dbo.tasks.source_weights(jnp.subtract, jnp.zeros(()), rows, rows[1], rows[2])
    trainer = Trainers(Experiment(task=task))
    assert trainer.problems.instance(0).scorer.untrained()["test_loss"] == -2


@pytest.mark.slow
def test_own_components_are_tuned_and_an_interrupted_run_resumes(tmp_path, monkeypatch):
    own, trained = tmp_path / "own.py", []
    own.write_text(OWN)
    experiment = Experiment(
        task=f"{own}:task",
        methods=[f"{own}:mine"],
        compressor=f"{own}:half",
        nodes=11,  # on one device
        jobs=1,  # in a fixed order
        steps=8,
        evaluations=2,
        seeds=2,
        tune=2,
    )
    train, tries = training.Trainer.train, [bench.tuning.SEED] * 2

    def counted(self, runs, *more):
        trained.append(runs[0].instance.seed)
        if trained == [*tries, 0, 1]:
            raise KeyboardInterrupt
        return train(self, runs, *more)

    monkeypatch.setattr(training.Trainer, "train", counted)
    run = functools.partial(bench.run, out=tmp_path / "out")
    with pytest.raises(KeyboardInterrupt):
        run(experiment)
    resumed = run(experiment)
    assert trained == [*tries, 0, 1, 1, *tries, 0, 1]
    assert without_times(resumed) == without_times(bench.run(experiment))
    method, control = resumed.comparisons[0].outcomes
    assert method.step_sizes == min(method.trials, key=lambda t: t.loss).step_sizes
    assert [trial.step_sizes[0] for trial in control.trials] == [0, 0]
    assert method.curves[0]["validation_loss"] != method.curves[1]["validation_loss"]

    trained.clear()
    again = run(*bench.read(tmp_path / "out/experiment.toml"))
    assert (list(again.rows()), trained) == (list(resumed.rows()), [])
    own.write_text(OWN + "# edited")
    run(dataclasses.replace(experiment, seeds=1, tune=1))
    assert len(trained) == 4


@pytest.mark.slow
def test_a_row_on_eight_devices_is_a_plain_run_on_one():
    sizes = {"d_soba+sign": (5.0, 0.2), "frozen d_soba+sign": (0.0, 1e300)}
    experiment = Experiment(
        methods=["d_soba+sign"], nodes=8, partition="iid", batch_size=16, steps=12,
        evaluations=2, seeds=2, step_sizes=sizes, shard_nodes="always", hold_out=0,
    )  # fmt: skip
    results = bench.run(experiment)
    assert results.environment["devices"].startswith("8 of 8")
    method, control = results.comparisons[0].outcomes
    assert not control.finished
    assert control.curves[0]["step"] == [6]

    task = dbo.tasks.coefficient_tuning(Problems(experiment, False)._shards(1))
    ring = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(8)))
    channel = dbo.channels.choco(ring, dbo.compressors.sign(), gamma=0.3)
    plain = dbo.algorithms.d_soba(
        task.problem, channel=channel, upper_step=5.0, lower_step=0.2
    )
    start = plain.init(*dbo.replicate((task.x0, task.y0), 8))
    state, history = dbo.run(plain, jax.random.key(1), start, task.sampler(16), 12)
    logits = np.asarray(task.test.inputs) @ np.asarray(state.y)
    hits = logits.argmax(-1) == np.asarray(task.test.labels)
    assert method.final("test_accuracy")[1] == pytest.approx(hits.mean())
    assert method.final("megabytes")[1] == history["message_bytes"][-1] / 1e6


@pytest.mark.slow
def test_clients_hold_rows_of_a_linear_model_on_sparse_data(tmp_path):
    lines = [f"{i % 2} {1 + i % 2}:1 {3 + i % 6}:0.5" for i in range(200)]
    (tmp_path / "rows.txt").write_text("\n".join(lines))
    experiment = Experiment(
        data=str(tmp_path / "rows.txt"), methods=["rafbo"], nodes=11, partition="iid",
        capacities=[1.0] + [0.5] * 10, batch_size=4, steps=10, evaluations=1, seeds=1,
        step_sizes={"rafbo": (0.1, 0.3), "frozen rafbo": (0.0, 0.3)}, hold_out=0,
    )  # fmt: skip
    method, _ = bench.run(experiment).comparisons[0].outcomes
    assert method.final("test_accuracy") == 1
    whole = 8 * (8 + 2 * 8 * 2)  # bytes of x, y and z
    # All eleven download it, and ten of them upload half.
    assert method.final("total_megabytes") == pytest.approx(10 * whole * 17 / 1e6)
    assert method.final("megabytes") == pytest.approx(10 * whole / 1e6)


@pytest.mark.slow
def test_every_method_takes_a_scheduled_step_and_counts_its_bytes():
    experiment = Experiment(
        task="representation", model="mlp:4", methods=list(bench.METHODS), nodes=11,
        batch_size=4,
    )  # fmt: skip
    trainer, sent, biased = Trainers(experiment), {}, set()
    task, sizes = trainer.problems.instance(0).task, jnp.ones(2)
    scheduled = Trainers(
        dataclasses.replace(experiment, methods=["soba"], schedule="cosine")
    )
    for entry in trainer.entries:
        own = trainer if entry.method.relative else scheduled  # those have their own
        sampler = entry.method.batches(task, 4)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", dbo.BiasWarning)
            program = own[entry].program(own.run(0, {}))
            state = jax.eval_shape(program.init, sizes, task.x0, task.y0)
            batch = jax.eval_shape(sampler, key := jax.random.key(0), 0)
            after, costs = program.step.eval_shape(sizes, key, state, batch)
        if caught:
            biased.add(entry.name)
        x, y = jax.eval_shape(program.solution, state)
        assert jax.tree.structure((x, y)) == jax.tree.structure((task.x0, task.y0))
        assert jax.tree.structure(after) == jax.tree.structure(state), entry.name
        sent[entry.name] = costs["traffic"]
    assert biased == {"vrdbo", "ma_dsbo_adaptive"}
    x, y = (8 * optax.tree.size(v) for v in (task.x0, task.y0))
    assert sent["soba"].message == sent["rafbo_full"].message == x + 2 * y
    assert sent["unrolled"].message == sent["rabo_full"].message == x
    assert (sent["fg2u"].message, sent["amsgrad"].message) == (8 * 16, y)
    assert sent["c_soba_msc"].message == 2 * sent["c_soba"].message < x / 2
    assert sent["rabo"].total < sent["rabo_full"].total


def test_a_third_item_of_step_sizes_acts_as_keywords_and_is_saved(tmp_path):
    further = {"linear_step": 0.0}  # z stays zero, and so x does not move
    experiment = toys.experiment(
        methods=["soba", "soba:linear_step=0", "soba:clip=9"], seeds=1,
        step_sizes={"soba": (1.0, 0.1, further), "soba:linear_step=0": (1.0, 0.1),
                    "soba:clip=9": (1.0, 0.1)},
    )  # fmt: skip
    stored, written, moving = (
        bench.run(experiment, out=tmp_path).comparisons[0].outcomes
    )
    assert stored.keywords == further
    assert stored.mean("test_loss") == written.mean("test_loss")
    assert stored.mean("test_loss") != pytest.approx(moving.mean("test_loss"))
    [saved] = experiment_files.read(tmp_path / "experiment.toml")
    assert saved.step_sizes["soba"] == [1.0, 0.1, further]


@pytest.mark.parametrize(
    ("method", "third", "message"),
    [
        ("soba", 0.1, "must map methods to"),
        ("soba", {"linear_stop": 0.1}, "linear_stop"),
        ("soba", {"linear_step": -1}, "`linear_step` of soba must be a number >= 0"),
        ("soba", {"lower_step": 0.2}, "`lower_step` of soba twice"),
        ("soba:linear_step=1", {"linear_step": 0.1}, "both set `linear_step`"),
        ("rafbo", {"rule": "rolled"}, "`rule` must be one of"),
    ],
)
def test_a_wrong_third_item_of_step_sizes_is_refused(method, third, message):
    with pytest.raises(ValueError, match=message):
        bench.run(toys.experiment(methods=[method], step_sizes={method: (1, 1, third)}))


@pytest.mark.slow
def test_a_word_chooses_the_rule_of_the_masks():
    def loss(rule):
        given = {"rafbo": (1.0, 0.05)}
        experiment = toys.experiment(
            methods=["rafbo"], keywords=rule, step_sizes=given, seeds=1, steps=4
        )
        return bench.run(experiment).comparisons[0].outcomes[0].mean("test_loss")

    static = loss({"rule": "static"})
    assert static == loss({"rule": dbo.federated.static()})
    assert static != pytest.approx(loss({}))


def test_validation_reads_all_data_and_a_sample_is_named():
    def upper(x, y, rows):
        return jnp.sum(rows[0]) + rows[1] @ jnp.arange(257.0)

    batch = jnp.ones((toys.N, 1000)), jnp.zeros((toys.N, 257))
    task = dbo.tasks.from_problem(dbo.Problem(upper, upper), 0.0, 0.0, batch)
    for batch_size in None, 8:
        problems = Trainers(Experiment(task=task, batch_size=batch_size)).problems
        assert problems.instance(0).scorer.untrained()["validation_loss"] == 1000
    for batch_size, named in (None, False), (8, True):
        digits = Experiment(nodes=1, batch_size=batch_size, methods=["soba"])
        [job] = bench.running.jobs_of(digits)
        assert ("Validation uses 256 examples of each node." in job._remarks()) == named


def test_a_searched_keyword_stays_within_what_its_method_takes():
    def mine(s, share=0.316):
        if share > 1:
            raise ValueError("`share` must be at most 1.")
        return bench.METHODS["soba"].build(s, linear_step=0.01 * share)

    experiment = toys.experiment(
        methods=[mine],
        search=["share"],
        step_sizes={"mine": (1.0, 0.1)},
        tune=4,
        seeds=1,
    )
    [outcome] = bench.run(experiment).comparisons[0].outcomes
    assert max(trial["share"] for trial in outcome.tried) == 0.999


def test_a_caption_has_only_a_used_consensus_step_and_the_true_nodes():
    experiment = toys.experiment(
        methods=["c2dfb_plus:inner_steps=1+none"], gamma=0.123, steps=2, seeds=1,
        sweep={"nodes": [10]},
    )  # fmt: skip
    results = bench.run(experiment)
    text = " ".join(str(results).split())
    assert "0.123" not in text
    assert "No method here uses `gamma`." in text
    assert results.comparisons[0].title.endswith("nodes 11")
    names = (
        "c2dfb",
        "c2dfb+none",
        "c2dfb:gamma=1",
        "c2dfb_plus",
        "d_soba+sign",
        "c_soba",
    )
    entries = Trainers(toys.experiment(methods=names)).entries
    assert [each.name for each in entries if each.takes_gamma] == [
        "c2dfb",
        "d_soba+sign",
    ]


@pytest.mark.slow
def test_constant_rates_and_later_seeds_give_the_same_first_steps(tmp_path):
    def run(**changes):
        given = {"methods": ["cd_adam"], "step_sizes": {"cd_adam": (0, 0.01)}}
        results = bench.run(toys.experiment(**given, **changes), out=tmp_path)
        return results, results.comparisons[0].outcomes[0]

    # By default, the rate first drops after half of the steps.
    _, decayed = run(steps=40, evaluations=4)
    results, constant = run(schedule="constant")
    losses = constant.column("validation_loss")
    np.testing.assert_allclose(losses, decayed.column("validation_loss")[:2])
    assert "constant step sizes" in " ".join(str(results).split())
    results, later = run(schedule="constant", seed_offset=1)
    assert (results.computed, results.reused) == (1, 1)
    assert later.curves[0] == constant.curves[1] != later.curves[1]
    assert in_cpu_time(later).curves[0] == in_cpu_time(constant).curves[1]
    assert in_cpu_time(later).curves != later.curves
    with pytest.raises(ValueError, match="Tuning uses the later seeds"):
        Experiment(seed_offset=999_999)
