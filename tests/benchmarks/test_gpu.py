"""The verdicts and the turns of the benchmark for GPUs. The gate also runs it whole."""

import time
from concurrent.futures import ThreadPoolExecutor

import jax
import numpy as np
import pytest

import dbojax as dbo
from benchmarks.performance.gpu import __main__ as command
from benchmarks.performance.gpu import messages, page, pool


def timed(name, ratio, error):
    rivals = {"PyTorch": {"seconds": 1.0, "ratio": ratio, "goal": 0.5}}
    row = {"seconds": ratio, "rivals": rivals, "kernels": [("add", 2, 0.1)]}
    return row | {"name": name, "error": error}


def scored(*seeds):
    return {"name": "method", "score": "test_accuracy", "seeds": seeds}


def results(rows, scores):
    jobs = {
        "run cd_adam": rows,
        "scores cd_adam": [scores],
        "scores cd_adam cpu": [scored(0.8, 0.9)],
    }
    return {name: {"rows": own, "stamp": "a device"} for name, own in jobs.items()}


def test_a_missed_goal_is_marked_and_only_a_wrong_result_fails(tmp_path, monkeypatch):
    right = results([timed("a", 0.4, 0), timed("b", 0.6, 1e-3)], scored(0.805, 0.9))
    assert not list(page.faults(right))
    (copy := tmp_path / "gpu.md").write_bytes(command.PAGE.read_bytes())
    monkeypatch.setattr(command, "PAGE", copy)
    monkeypatch.setattr("sys.argv", [command.__file__])
    command.report(right, save=True)
    text = copy.read_text("utf-8")
    assert "| a | 400.000 | 2 | 0.40 ≤ 0.5 |" in text
    assert "| b | 600.000 | 2 | **0.60** > 0.5 |" in text
    wrong = results([timed("a", 0.4, 1), timed("b", 0.4, np.nan)], scored(0.7, 0.8))
    assert sorted(page.faults(wrong)) == ["a", "b", "method"]


@pytest.mark.parametrize("side", ["compress", "decompress"])
def test_another_layout_on_the_device_is_an_error(side, monkeypatch):
    right = dbo.Compressor(lambda key, v: v, lambda payload, like: payload)
    is_device = [True]

    def on_cpu(f, *args):
        is_device[0] = False
        found = jax.jit(lambda *args: f(*args))(*args)
        is_device[0] = True
        return found

    def reversing(*args):
        return getattr(right, side)(*args)[:: -1 if is_device[0] else 1]

    monkeypatch.setattr(messages, "on_cpu", on_cpu)
    assert messages._crossed(right, 100) == 0
    wrong = right._replace(**{side: reversing})
    wrong = dbo.compressors.with_roundtrip(wrong, lambda key, v, like: v)
    assert messages._crossed(wrong, 100) > 1


def test_other_processes_are_paused_during_a_turn(tmp_path):
    start = f"from {pool.__name__} import *; import pathlib, time\n"
    start += f"top = pathlib.Path({str(tmp_path)!r})\n"
    waits = start + (
        "(top / 'pid').write_text(str(os.getpid())); (top / 'ready').touch()\n"
        "while not (top / 'done').exists(): time.sleep(0.01)\n"
        "answer('resumed')"
    )
    looks = start + (
        "wait_for_turn(); time.sleep(0.2); (top / 'done').touch()\n"
        "answer(psutil.Process(int((top / 'pid').read_text())).status())"
    )
    with ThreadPoolExecutor() as threads:
        first = threads.submit(pool.result_of, ["-c", waits], {})
        while not ((tmp_path / "ready").exists() or first.done()):
            time.sleep(0.01)
        assert pool.result_of(["-c", looks], {}) == "stopped"
        assert first.result() == "resumed"
    assert pool.result_of(["-c", start + "wait_for_turn(); os._exit(1)"], {}) is None


@pytest.mark.parametrize(
    "options",
    [["--only", "("], ["--jobs", "0"], ["--kernels", "-1"], ["--out", __file__]],
)
def test_a_wrong_option_is_named(options, monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["gpu", "--small", *options])
    with pytest.raises(SystemExit):
        command.main()
    assert f"`{options[0]}`" in capsys.readouterr().err
