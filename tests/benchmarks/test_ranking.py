"""The experiment of the ranking, and the order of its tables."""

import dbojax as dbo
from benchmarks.common.report import ROOT
from benchmarks.ranking import __main__ as ranking
from dbojax.bench import sweeps
from dbojax.bench.registry import entries


def test_all_settings_have_the_same_compressed_methods(monkeypatch):
    monkeypatch.chdir(ROOT)
    found = {}
    for experiment in dbo.bench.read(ranking.FILE):
        for _, e in sweeps.expanded(experiment):
            rows = entries.entries_of(e)
            assert (e.messages, e.gamma) == ("blockwise", None)
            for row in rows:
                is_dense = row.name.endswith("+none")
                assert row.compression == ("none" if is_dense else "blockwise")
                setting = row.method.network, e.task, e.nodes
                found.setdefault(setting, set()).add(row.method.label)
    servers = [found.pop(key) for key in list(found) if key[0] == "server"]
    assert servers == [{"EF-SOBA+", "EF-SOBA", "SOBA", "SOBA with Adam"}] * 2
    first, *others = found.values()
    assert others == [first] * 3
    assert len(first) >= 8
    assert first > {"LEAD-SOBA", "LEAD-penalty", "C²DFB", "C²DFB+", "SPARKLE-ED"}


def outcome(name, accuracies, megabytes):
    start = {"test_accuracy": 0.1, "test_loss": 2.0, "validation_loss": 2.0}
    curve = {"rounds": [10, 20], "total_megabytes": [megabytes, 2 * megabytes]}
    curve |= {"test_loss": [1, 1], "validation_loss": [1, 1], "step": [1, 2]}
    curve |= {"gradients": [4, 8], "products": [megabytes] * 2, "tangents": [0, 1]}
    curves = [curve | {"test_accuracy": accuracies}] * 3
    sizes = 0.1, 0.3
    return dbo.bench.Outcome(name, name, False, sizes, [], curves, [start] * 3)


def test_rounds_bytes_and_calls_have_their_own_ranks():
    rows = (
        ("weak", [0.5, 0.6], 1),
        ("thrifty", [0.5, 0.9], 1),
        ("fast", [0.88, 0.88], 5),
    )
    found = ranking.ranked([outcome(*row) for row in rows])
    assert {row.pop("goal (%)") for row in found} == {"87.1"}
    assert [[*row.values()][:4] for row in found] == [
        ["fast", "10 (1.)", "5 (2.)", "9 (1.)"],
        ["thrifty", "20 (2.)", "2 (1.)", "10 (2.)"],
        ["weak", "never", "never", "never"],
    ]
    other = [row | {"setting": "b", "MB to the goal": row["method"]} for row in found]
    both = [row | {"setting": "a"} for row in found] + other[::-1]
    assert ranking.overview(both, "MB to the goal")[2] == "| fast | 5 (2.) | fast |"


def test_a_row_that_is_run_again_moves_the_ranks_of_the_others():
    def rows(*given, goal=None):
        found = ranking.ranked([outcome(*row) for row in given], goal)
        return [{"setting": "a"} | row for row in found]

    weak, fast = ("weak", [0.5, 0.6], 1), ("fast", [0.88, 0.88], 5)
    better = "weak", [0.5, 0.9], 1
    found = ranking.merged(rows(weak, fast, goal=0.8), rows(better, goal=0.8))
    assert found == rows(better, fast, goal=0.8)


def test_the_compressors_saving_is_told_from_that_of_our_forms():
    sent = {"A": "2", "A, float32": "30", "B": "never", "B, float32": "5"}
    sent |= {"A, x frozen": "1", "A+": "4", "A+, float32": "40", "B+": "never"}
    rows = [
        {"setting": "s", "method": name, ranking.COSTS[1]: cost, ranking.SEARCH: "77"}
        for name, cost in sent.items()
    ]
    assert ranking.savings(rows)[2] == "| s | A | A+ | 10 to 15 | 0.5 | 2 | 77 |"
