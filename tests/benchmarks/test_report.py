"""A table names the commit that it measured."""

import shutil
import subprocess

import pytest

import dbojax as dbo
from benchmarks.common import report


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_the_header_names_the_commit_and_changes_of_the_package(tmp_path, monkeypatch):
    def git(*arguments):
        who = "-c", "user.name=test", "-c", "user.email=test@example.org"
        command = ["git", *who, "-c", "commit.gpgsign=false", *arguments]
        return subprocess.check_output(command, cwd=tmp_path, text=True)

    for name in "GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE":  # set inside git's hooks
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("GIT_CEILING_DIRECTORIES", str(tmp_path.parent))
    monkeypatch.setattr(report, "ROOT", tmp_path)
    assert report.header().startswith(f"dbojax {dbo.__version__}, jax")

    git("init", "--quiet")
    git("commit", "--quiet", "--allow-empty", "--message", "Start")
    commit = f"dbojax at commit {git('rev-parse', 'HEAD')[:8]}"
    (tmp_path / "page.md").touch()
    assert report.header().startswith(f"{commit}, jax")
    (tmp_path / "dbojax").mkdir()
    (tmp_path / "dbojax" / "new.py").touch()
    assert report.header().startswith(f"{commit} with uncommitted changes, jax")
