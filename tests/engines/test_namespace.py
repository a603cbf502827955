"""An engine's tests that were asked for do not skip."""

import subprocess

import pytest

from tests.engines.namespace import isolated


@pytest.mark.parametrize(("asked", "stop"), [("1", pytest.fail), ("", pytest.skip)])
@pytest.mark.parametrize(
    ("engine", "reason"), [("no_engine", "not installed"), ("json", "not permitted")]
)
def test_a_scenario_that_cannot_run(engine, reason, asked, stop, monkeypatch, tmp_path):
    refused = subprocess.CompletedProcess([], 1, stderr="Operation not permitted")
    monkeypatch.setattr(subprocess, "run", lambda *args, **options: refused)
    monkeypatch.setenv("DBOJAX_ENGINES", asked)
    outcomes = pytest.fail.Exception, pytest.skip.Exception
    with pytest.raises(outcomes, match=reason) as caught:
        isolated(engine, tmp_path, "none.py")
    assert caught.type is stop.Exception
