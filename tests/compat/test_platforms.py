"""Servers of 902eaf66 resume, although GPUs packed their codes in another order."""

import shutil
from pathlib import Path

import numpy as np
import pytest

from tests.compat import absent, platforms


@pytest.mark.parametrize("name", platforms.OPTIMIZERS)
def test_a_server_continues_as_if_it_had_never_stopped(name, tmp_path):
    protocol = platforms.protocol(name)
    whole, wanted = absent.serve(protocol, tmp_path / "whole", absent.BEHIND)
    for platform in "cpu", "cuda":
        archive = Path(__file__).parent / f"v0_15/{platform}.zip"
        shutil.unpack_archive(archive, tmp_path / platform)
        directory = tmp_path / platform / name
        server, reports = absent.serve(protocol, directory, absent.BEHIND)
        np.testing.assert_allclose(server.model, whole.model, rtol=1e-9)
        assert [r.counted for r in reports] == [
            r.counted for r in wanted[absent.STORED :]
        ]
        # Each client downloads the model once, and then follows the broadcasts again.
        sizes = [
            [size > whole.model.nbytes / 2 for size in r.down.values()] for r in reports
        ]
        assert sizes == [[True, True], [True], [False, False, False]]
