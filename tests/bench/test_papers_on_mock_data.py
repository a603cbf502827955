"""The experiments of RABO, (FG)²U and CD-Adam, at tiny sizes on data made here."""

import dataclasses
import gzip
import io
import zipfile

import jax
import numpy as np
import pytest
from PIL import Image
from scipy.special import expit

from dbojax import data
from dbojax.bench import Experiment, papers
from dbojax.bench.papers import rabo
from dbojax.bench.registry.trainers import Trainers
from dbojax.data import downloads
from tests.data.test_loading import idx

pytestmark = pytest.mark.usefixtures("bench_on_one_device")
RNG = np.random.default_rng(0)
ROWS, SIGNS = RNG.normal(size=(47, 3)).round(3), RNG.choice([-1, 1], 47)


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    root, rng = tmp_path_factory.mktemp("data"), np.random.default_rng(0)
    for name in "libsvm", "mnist", "omniglot":
        (root / name).mkdir()
    lines = map("{} 1:{} 2:{} 3:{}\n".format, SIGNS, *ROWS.T, strict=True)
    (root / "libsvm/phishing").write_text("".join(lines))
    labels, shapes = np.arange(400, dtype="u1") % 10, rng.integers(200, size=(10, 8, 8))
    images = (shapes[labels] + rng.integers(50, size=(400, 8, 8))).astype("u1")
    for part in "train", "t10k":
        for kind, array in ("images-idx3", images), ("labels-idx1", labels):
            path = root / f"mnist/{part}-{kind}-ubyte.gz"
            path.write_bytes(gzip.compress(idx(array)))
    for number, alphabets in (1, ["Greek", "Korean"]), (2, ["Greek", "Tagalog"]):
        name = f"images_background_small{number}"
        with zipfile.ZipFile(root / f"omniglot/{name}.zip", "w") as archive:
            for a, character, drawing in np.ndindex(2, 17, 4):
                Image.fromarray(images[drawing]).save(png := io.BytesIO(), "png")
                path = f"{name}/{alphabets[a]}/{character}/{drawing}.png"
                archive.writestr(path, png.getvalue())
    return root


@pytest.fixture(autouse=True)
def _local_data(directory, monkeypatch):
    def locate(name, remotes):  # never downloads
        return [directory / name / remote.name for remote in remotes]

    monkeypatch.setenv("DBOJAX_DATA", str(directory))
    monkeypatch.setattr(downloads, "locate", locate)


def reproduced(name, parts, out):
    paper = papers.PAPERS[name]._replace(parts=lambda size: parts)
    return papers.reproduce(paper, out=out)


def changed(part, **arguments):
    return dataclasses.replace(part, arguments=part.arguments | arguments)


def test_an_alphabet_in_both_small_sets_counts_once():
    train, _ = data.load("omniglot")
    assert train.name == "omniglot_small"
    assert np.bincount(train.labels).tolist() == [4] * 51


def test_named_images_are_resized_by_their_areas():
    images = data.load("mnist")[1].inputs
    halved, thirds = (data.load("mnist", side=side)[1].inputs for side in (4, 3))
    np.testing.assert_allclose(halved, images.reshape(-1, 4, 2, 4, 2, 1).mean((2, 4)))
    np.testing.assert_allclose(thirds.mean((1, 2)), images.mean((1, 2)), rtol=1e-5)
    with pytest.raises(ValueError, match="`side` is for images, and phishing has none"):
        data.load("phishing", side=4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "name", "methods"),
    [
        ("few_shot", "omniglot", ("rabo_capable", "rabo_full", "ma_dsbo", "c_soba")),
        ("loss_tuning", "mnist", ("rafbo_capable", "rafbo_full", "c2dfb", "rabo")),
        ("condensation", "mnist", ("rabo_capable", "rabo_full", "fg2u")),
    ],
)
def test_the_tasks_fit_the_methods_of_the_benchmark(task, name, methods, key):
    trainer = Trainers(
        Experiment(task=task, data=name, model="mlp:4", methods=methods, nodes=11)
    )
    task, sizes, totals = trainer.problems.instance(0).task, np.ones(2), []
    batch = jax.eval_shape(task.sampler(3), key, 0)
    for entry in trainer.entries[:-1]:
        program = trainer[entry].program(trainer.run(0, {}))
        state = jax.eval_shape(program.init, sizes, task.x0, task.y0)
        after, costs = program.step.eval_shape(sizes, key, state, batch)
        assert jax.tree.structure(after) == jax.tree.structure(state), entry.name
        totals.append(costs["traffic"].total)
    assert 11 * totals[0] == 4 * totals[1]  # four clients have full capacity


def test_a_client_of_a_quarter_of_the_width_costs_about_a_quarter():
    part = changed(rabo.PAPER.parts("short")["client_costs"], side=4, model="mlp:32")
    full, small, *_ = part.function(**part.arguments)
    assert (full["bytes"], small["bytes"]) == (2 * 8 * 17 * 32, 2 * 8 * 17 * 8)
    assert 0.2 < small["operations"] / full["operations"] < 0.5


@pytest.mark.filterwarnings("ignore:`communicate` gets a biased mean")  # amsgrad+sign
def test_the_regression_equals_a_loop_and_counts_both_directions(tmp_path):
    part = dataclasses.replace(
        papers.PAPERS["cdadam"].parts("short")["phishing"],
        steps=8,
        evaluations=8,
        methods=("cd_adam", "amsgrad", "ef_amsgrad", "amsgrad+sign", "one_bit_adam"),
        seeds=3,
        step_sizes={},
        keywords={"freeze": 2},
        grid={"lower_step": [0.03]},
        tune=1,
    )
    comparison = reproduced("cdadam", {"phishing": part}, tmp_path).results["phishing"]
    dense, signs, warm = map(comparison.outcome, ("amsgrad", "cd_adam", "one_bit_adam"))
    # Each way, for 20 workers: three float64, or 32 bits of signs and their scale.
    sent = [1e6 * each.column("total_megabytes")[:, 0] for each in (dense, signs, warm)]
    np.testing.assert_allclose([sent[0][0], sent[1][0]], [20 * 48, 20 * 24])
    np.testing.assert_allclose(np.diff(sent[2][:4], prepend=0), [960, 960, 480, 480])
    shards, squares = np.split(ROWS * SIGNS[:, None], np.arange(2, 40, 2)), []

    def gradient(x):
        fit = np.mean([-expit(-a @ x) @ a / len(a) for a in shards], 0)
        return fit + 0.2 * x / (1 + x**2) ** 2

    for seed in range(3):  # the first step of AMSGrad is along the gradient's signs
        x = np.random.default_rng(seed).normal(size=3)
        squares.append(np.sum(gradient(x - 0.03 * np.sign(gradient(x))) ** 2))
    np.testing.assert_allclose(dense.column("squared_gradient")[0], squares, 1e-5)
    assert "| AMSGrad, sign |" in (tmp_path / "cdadam.md").read_text("utf-8")
