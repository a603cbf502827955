"""Descriptions of experiments: flags, TOML, and what is refused before any run."""

import dataclasses

import numpy as np
import pytest

from dbojax import bench, cli
from dbojax.bench import Experiment, command, experiment_files, presets
from dbojax.bench.registry.entries import entries_of
from dbojax.bench.registry.problems import Problems
from dbojax.bench.registry.trainers import Trainers


def test_flags_override_a_file_that_was_written_from_experiments(tmp_path, monkeypatch):
    seen = []
    monkeypatch.setattr(
        command, "main", lambda f: seen.append(command.experiments_of(f))
    )
    one = Experiment(title='"=<$', methods=["mdbo"], step_sizes={"mdbo": [1.0, 0.5]})
    swept = Experiment(sweep={"graph": ["ring"]}, grid={"penalty": [1]}, tune="auto")
    for experiments in ([one], [swept, one], bench.SYSTEMS):
        text = experiment_files.dumps(experiments, {"jax": "1"})
        (tmp_path / "e.toml").write_text(text, "utf-8-sig")
        cli.main(["bench", str(tmp_path / "e.toml"), "--batch-size", "7"])
        assert seen.pop() == [dataclasses.replace(e, batch_size=7) for e in experiments]
    cli.main(["bench", "--seeds", "5"])
    assert seen.pop() == [dataclasses.replace(e, seeds=5) for e in bench.SYSTEMS]
    cli.main(["bench", "--methods", "rabo, rafbo", "--capacities", "1,0.5"])
    assert seen.pop() == [Experiment(methods=("rabo", "rafbo"), capacities=(1, 0.5))]
    flags = "bench --sweep nodes=2,4 --sweep graph=ring:2 --grid clip=1,2.5"
    cli.main(flags.split())
    sweep = {"nodes": [2, 4], "graph": ["ring:2"]}
    assert seen.pop() == [Experiment(sweep=sweep, grid={"clip": [1, 2.5]})]
    (tmp_path / "e.toml").write_text("seed = 3")
    with pytest.raises(ValueError, match=r"unknown key 'seed'. Try \['seeds'"):
        bench.read(tmp_path / "e.toml")


def test_a_line_at_the_end_of_a_file_counts_or_is_refused(tmp_path):
    file, one = tmp_path / "e.toml", Experiment(step_sizes={"c2dfb+none": [1, 2]})
    for experiments in [one], [one, one]:
        text = experiment_files.dumps(experiments, {"jax": "1"})
        file.write_text(text + "features = 5\n")
        assert bench.read(file)[-1] == dataclasses.replace(one, features=5)
    for table in "record", "step_sizes":  # as earlier releases wrote them
        file.write_text(f"[{table}]\nbatch-size = 5\n")
        with pytest.raises(ValueError, match="batch-size"):
            bench.read(file)


def test_keywords_reach_the_label_and_each_row_can_have_a_control(tmp_path):
    (tmp_path / "c++.py").write_text("def mine(setting, rate=0.5): ...")
    methods = (
        "c2dfb:penalty=1e+2:inner-steps=5+top_k:9",
        f"{tmp_path}/c++.py:mine:rate=1",
    )
    entries = entries_of(Experiment(methods=methods, controls="each"))
    assert entries[0].keywords == {"penalty": 100, "inner_steps": 5}
    assert entries[0].label == "C²DFB, penalty=100.0, inner_steps=5, top_k:9"
    assert [entry.title for entry in entries[1:]] == [
        "mine, rate 1",
        "C²DFB, penalty 100.0, inner steps 5, top 9, x frozen",
        "mine, rate 1, x frozen",
    ]


def test_baselines_stay_dense_unless_asked_and_a_control_follows():
    methods = "amsgrad", "c2dfb", "c2dfb+none", "mdbo", "mdbo+ternary"
    entries = entries_of(Experiment(methods=methods, compressor="top_k:0.3"))
    assert [entry.label for entry in entries] == [
        *("AMSGrad", "C²DFB, top_k:0.3", "C²DFB, dense", "MDBO", "MDBO, ternary"),
        "C²DFB, top_k:0.3, x frozen",
    ]
    assert entries[1].compressor.delta(100) == 0.3


def test_stored_step_sizes_serve_all_methods_of_the_same_problem_or_none():
    for each in bench.SYSTEMS:
        names = [entry.name for entry in entries_of(each) if entry.step_names]
        assert presets.stored(dataclasses.replace(each, seeds=9), names)
        assert not presets.stored(each, [*names, "mine.py:method"])
        assert not presets.stored(dataclasses.replace(each, nodes=3), names)


def test_the_default_experiments_take_a_schedule():
    for each in bench.SYSTEMS:
        entries = entries_of(dataclasses.replace(each, schedule="cosine"))
        assert any("_plus" in entry.name for entry in entries)


def test_released_default_experiments_keep_their_step_sizes():
    cleaning = Experiment(task="cleaning", nodes=4, partition="iid")
    tuned = presets.stored(cleaning, ["fg2u", "unrolled", "fg2u_plus", "frozen fg2u"])
    assert tuned.step_sizes["fg2u_plus"] == (0.316, 3.16)
    distillation = Experiment(task="distillation", model="linear", nodes=4)
    tuned = presets.stored(distillation, bench.SYSTEMS[3].methods)
    assert tuned.step_sizes["fg2u_plus_both"] == (10.0, 0.316)
    tuned = presets.stored(bench.SYSTEMS[2], ["rafbo_plus"])
    assert tuned.step_sizes["rafbo_plus"] == (31.6, 0.0316)


@pytest.mark.slow
@pytest.mark.usefixtures("bench_on_one_device")
@pytest.mark.parametrize(("system", "name"), [(2, "rafbo_plus"), (3, "fg2u_plus")])
def test_rows_compress_the_downlink_only_under_their_own_names(system, name):
    methods = [f"{name}_both", f"{name}+blockwise", f"{name}_both+none"]
    changes = {"methods": methods, "controls": "none"}
    table = Trainers(dataclasses.replace(bench.SYSTEMS[system], **changes))
    run = table.run(0, {"upper_step": 0.1, "lower_step": 0.1})
    both, uplink, dense = (
        table[entry].parts(run).step.results[1]["traffic"] for entry in table.entries
    )
    assert both.message == uplink.message < dense.message / 10
    saving = 7.8 if name == "rafbo_plus" else 10  # eight bits in place of 64
    assert saving * both.down < uplink.down == dense.down == dense.message


def test_decoys_are_shuffled_copies_of_the_most_frequent_features():
    pixels = Problems(Experiment()).train.inputs
    rows = Problems(Experiment(features=8, decoys=1)).train.inputs
    kept, decoys = np.split(rows, 2, axis=1)
    assert sorted((kept != 0).sum(0)) == sorted((pixels != 0).sum(0))[-8:]
    assert sorted(map(tuple, decoys)) == sorted(map(tuple, kept))
    assert (decoys == kept).all(1).mean() < 0.01


REFUSED = {
    "--methods c_soba --graph ring": "Leave out `graph`, or choose from c2dfb, c2dfb_",
    "--task classification --methods c2dfb": "one level. Choose from cd_adam",
    "--methods mdbo --compressor sign": "Write e.g. ma_dsbo+sign",
    "--methods fg2u+sign": "fg2u takes no compressor",
    "--methods c2dfb,c2dfb+top_k:0.2": "Several methods have the label",
    "--methods c2bfd": "There is no method 'c2bfd'. Choose from c2dfb",
    "--methods absent.py:method": "There is no file absent.py",
    "--methods c2dfb_adaptive --schedule cosine": "Leave out `schedule`",
    "--schedule step": "`schedule` must be cosine or linear",
    "--methods c2dfb:penalti=1": "no keyword `penalti`. It has upper_step, lower_step,",
    "--methods rabo:oracle=1": "inner_steps, personal, linear_step, clip",
    "--methods c2dfb:100": "Write `name=value`",
    "--methods soba:linear_step=fast": "`linear_step` of soba:linear_step=fast must be",
    "--task cleaning:noise=1": "`noise`. It has corruption, ridge, intercept.",
    "--task cleaning:corruption=2": "`corruption` must be in [0, 1]",
    "--task quadratic --data mnist": "brings its own data. Leave out `data`",
    "--sweep penalti=1,2": "`penalti` is no option, and no keyword",
    "--sweep seeds=1,2": "`sweep` cannot vary `seeds`",
    "--sweep graph": "Write `--sweep NAME=A,B`",
    "--sweep graph=ring,ring": "repeats a value of `graph`",
    "--graph ring --sweep graph=star": "both given and swept",
    "--methods soba --search clip": "Give its values in `grid`",
    "--methods soba --grid penalty=1,2": "The tuning has no keyword `penalty`",
    "--methods soba --grid clip=1,2,3 --tune 2": "`tune` allows only 2 runs",
    "--methods saba": "SABA needs a `batch_size`",
    "--compressor top_k": "Write top_k:K",
    "--partition label:much": "must be numbers",
    "--model cnn": "takes no `model`",
    "--data absent.csv": "neither a file nor one of digits",
    "--budget 330": "`budget` must be rounds:N, megabytes:N or oracle_calls:N",
    "--budget rounds:nan": "with a positive N, got 'rounds:nan'",
    "--budget rounds:9 --steps 9": "Give `--steps` or `--budget`, not both",
    "--budget rounds:9 --sweep steps=1,2": "sweep `budget` instead",
    "--task sources --budget rounds:9": "--budget must be a number",
    "--systems --methods soba": "Leave out `methods`",
    "--systems table.csv": "Write `--data FILE`",
    "--nodes 0": "`nodes` must be a positive integer, got 0",
}


@pytest.mark.parametrize("flags", REFUSED)
def test_what_does_not_fit_is_refused_before_any_work(flags, tmp_path, capsys):
    assert cli.main(["bench", *flags.split(), "--out", str(tmp_path / "out")]) == 2
    assert REFUSED[flags] in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


def test_the_list_has_every_method(capsys):
    assert cli.main(["bench", "--list"]) == 0
    words = capsys.readouterr().out.replace(",", " ").split()
    assert {*bench.METHODS, "ring[:HOPS]", "label:H", "mnist"} <= set(words)


def test_a_row_takes_a_compressor_from_a_file(tmp_path):
    (file := tmp_path / "c++.py").write_text(
        "import dbojax\ndef half(k=0.5): return dbojax.compressors.random_k(k)"
    )
    methods = f"c_soba+{file}:half", f"c_soba:lower-step=1e+0+{file}:half:k=3"
    entries = entries_of(Experiment(methods=methods, controls="none"))
    assert [entry.compression for entry in entries] == ["half", "half:k=3"]


def test_the_docstring_of_a_setting_names_its_fields():
    names = [field.name for field in dataclasses.fields(bench.Setting)]
    assert all(f"{n}: " in bench.Setting.__doc__ for n in names if n[0] != "_")


def test_the_list_begins_with_the_five_systems_and_their_baselines(capsys):
    assert cli.main(["bench", "--list"]) == 0
    lines = capsys.readouterr().out.splitlines()[1:6]
    for line, pair in zip(lines, presets.PAIRS, strict=True):
        methods = line.replace(",", " ").replace(";", " ").split()[1:]
        assert {pair.plus, pair.dense} < set(methods)
        assert {name.removesuffix("+none") for name in methods} <= bench.METHODS.keys()
