"""The command `dbojax influence`, and trainings with good and with useless scores."""

import functools
import gzip
import itertools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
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


@pytest.mark.slow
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


def check(activation, hidden, centred):
    """Compare predictions with training without 1 % of the digits."""
    images = which_images.digits()
    shift = 0 if centred else images.mean
    some, tests = (
        {"image": data["image"][:count] + shift, "label": data["label"][:count]}
        for data, count in ((images.train, 1000), (images.tests, 20))
    )
    normal = jax.nn.initializers.lecun_normal()
    shapes = itertools.pairwise([64, *[32] * hidden, 10])
    params = [
        normal(jax.random.key(number), shape, jnp.float32)
        for number, shape in enumerate(shapes)
    ]

    def losses(params, data):
        h = data["image"]
        for weights in params[:-1]:
            h = activation(h @ weights)
        logits = h @ params[-1]
        return optax.softmax_cross_entropy_with_integer_labels(logits, data["label"])

    batches = dbo.epochs(some, batch_size=100, epochs=20)
    schedule = optax.warmup_cosine_decay_schedule(0.0, 0.1, 40, batches.steps)
    optimizer = optax.sgd(schedule, momentum=0.9)
    train = dbo.training(dbo.weighted(losses), optimizer, batches)
    metrics = functools.partial(losses, data=tests)
    weights = np.ones(1000, np.float32)
    scores = dbo.influence(train, metrics, weights, params)
    return dbo.retrain_check(train, metrics, scores, weights, params, runs=15)


@pytest.mark.slow
def test_retraining_tells_good_scores_from_useless_ones():
    assert check(jax.nn.gelu, 1, centred=True).correlation > 0.94
    assert check(jax.nn.relu, 3, centred=False).correlation < 0.4
