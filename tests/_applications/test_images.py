"""The command `dbojax influence`, and trainings with good and with useless scores."""

import gzip
import re

import jax
import numpy as np
import pytest

from dbojax import cli
from dbojax._applications.demos import images as which_images


def test_images_of_another_data_set_are_refused(tmp_path):
    """The number of bytes is right, but not the shape, or the number of classes."""

    def write(name, shape, content):
        header = np.array([2048 + len(shape), *shape], ">i4").tobytes()
        with gzip.open(tmp_path / f"train-{name}-ubyte.gz", "wb", 1) as file:
            file.write(header + np.full(np.prod(shape), content, np.uint8).tobytes())

    count = 16_000
    for shape, label, good in (
        ((count, 28, 28), 9, True),
        ((count, 28, 28), 46, False),
        ((count, 14, 56), 9, False),
        ((count - 1, 28, 28), 9, True),
    ):
        write("images-idx3", shape, 7)
        write("labels-idx1", shape[:1], label)
        if good:
            assert (which_images.clothes(tmp_path).tests["label"] == label).all()
        else:
            with pytest.raises(ValueError, match="damaged, or of another data set"):
                which_images.clothes(tmp_path)


@pytest.mark.release
def test_the_command_on_digits(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(which_images, "FASHION", tmp_path / "absent")
    with jax.numpy_rank_promotion("allow"):
        assert cli.main(["influence", "--folder", str(tmp_path)]) == 0
    text = capsys.readouterr().out
    found = [float(number) for number in re.findall(r" (0\.\d{3})\b", text)]
    correlation, kept, _, _, metagradient, known = found
    assert correlation > 0.9
    assert kept + 0.1 < metagradient <= known + 0.02
    assert len(list(tmp_path.glob("*.png"))) == 3
