"""Runs of 1e78e63b, whose inner rounds shared a batch, resume on their own data."""

import shutil
from pathlib import Path

import numpy as np
import pytest

from tests.compat import batches


@pytest.mark.parametrize("name", batches.NAMES)
def test_a_run_resumes_with_the_same_call(name, tmp_path):
    shutil.unpack_archive(Path(__file__).parent / "v0_14/batches.zip", tmp_path)
    stored = np.genfromtxt(tmp_path / name / "history.csv", delimiter=",", names=True)
    with pytest.raises(ValueError, match="other data"):
        batches.solve(name, tmp_path / name, shift=1.0)
    _, history = batches.solve(name, tmp_path / name)
    assert history["seconds"][: batches.LAST].tolist() == stored["seconds"].tolist()
    assert len(history) == batches.STEPS
    assert np.isfinite(history["upper"]).all()
