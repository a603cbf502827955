"""The MRI example: its reader, its simple rule, and its run."""

import importlib
import os
import re
import subprocess
import sys

import numpy as np
import pytest

from benchmarks.common.report import ROOT

EXAMPLE = ROOT / "examples" / "mri"


@pytest.fixture
def module(monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE)
    return importlib.import_module


def test_a_volume_reads_the_same_however_it_is_stored(module, tmp_path):
    nibabel, heads = pytest.importorskip("nibabel"), module("heads")

    def read(voxels, affine=None, name="head.nii", unit="mm"):
        image = nibabel.Nifti1Image(voxels, np.eye(4) if affine is None else affine)
        image.header.set_xyzt_units(unit)
        nibabel.save(image, tmp_path / name)
        return heads.read(tmp_path / name)

    voxels, affine = np.zeros((60, 70, 10), "i2"), np.diag([1.1, 1.1, 3, 1])
    voxels[10:31, 20:61], voxels[10:31, 60] = 400, 200  # the front is darker
    wanted = np.zeros((8, 208, 160))
    wanted[:, 84:125, 70:91], wanted[:, 84, 70:91] = 1, 0.5
    for found in (
        read(voxels, affine),
        read(voxels[:, ::-1], affine * [1, -1, 1, 1]),
        read(voxels.T, affine[:, [2, 1, 0, 3]]),
        read(voxels, affine * [1e-3, 1e-3, 1e-3, 1], unit="meter"),
        read(voxels[..., None] / 7, affine, name="head.nii.gz"),
    ):
        np.testing.assert_allclose(found, wanted, atol=1e-6)

    for name in "head.nii", "head.nii.gz":
        (tmp_path / name).write_bytes((tmp_path / name).read_bytes()[:500])
    (tmp_path / "text.nii").write_bytes(b"no image")
    for name in "head.nii", "head.nii.gz", "text.nii", "missing.nii":
        with pytest.raises(ValueError, match=f"{name} cannot be read"):
            heads.read(tmp_path / name)
    for bad, message in (
        (0 * voxels, "no signal"),
        (np.nan * voxels, "not finite"),
        (1j * voxels, "one volume of magnitudes"),
        (np.stack([voxels, voxels], -1), "one volume of magnitudes"),
        (voxels[:4], "is no head"),
    ):
        with pytest.raises(ValueError, match=message):
            read(bad)


@pytest.mark.usefixtures("float32")
def test_total_variation_shrinks_an_edge_by_its_weight(module):
    image = np.float32([0.2] * 4 + [0.8] * 4).repeat(160).reshape(1, 8, 160)
    found = module("total_variation").reconstruct(0.04, image @ module("scanner").LINES)
    np.testing.assert_allclose(found, image.clip(0.21, 0.79), atol=1e-4)


@pytest.mark.release
def test_the_default_run_improves_on_its_start(tmp_path):
    command = sys.executable, EXAMPLE / "run.py"
    # The tests' flags turn off the compiler's optimizations, which this run needs.
    env = {k: v for k, v in os.environ.items() if not k.startswith(("XLA_", "JAX_"))}
    env["PYTHONPATH"] = str(ROOT)
    printed = subprocess.check_output(command, cwd=tmp_path, env=env, text=True)
    start, zero_filling, _, learned = map(float, re.findall(r"(\S+) dB", printed))
    assert zero_filling < start < learned
    assert (tmp_path / "mri.png").is_file()
