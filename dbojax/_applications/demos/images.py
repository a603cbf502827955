"""The command ``dbojax influence``: data attribution for an image classifier.

This file is also an example to read. It trains a small network on 5 000 images of
Fashion-MNIST, or on scikit-learn's digits. `jax.grad` and `dbo.influence` differentiate
through ``train``; the rest is data and figures.
"""

from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from dbojax._applications.metagradients import Check
from dbojax._helpers import _check
from dbojax.data import formats
from dbojax.plots import _COLOURS as COLORS
from dbojax.plots import _subplots

FASHION = Path("/usr/share/datasets/fashion-mnist")  # Debian: dataset-fashion-mnist
CLOTHES = (
    *("T-shirt", "trousers", "pullover", "dress", "coat"),
    *("sandal", "shirt", "sneaker", "bag", "boot"),
)


class Images(NamedTuple):
    """Three sets of images with labels: ``{"image": (n, pixels), "label": (n,)}``."""

    train: dict
    clean: dict  # a small validation set with trusted labels
    tests: dict
    mean: np.ndarray  # (pixels,), subtracted from all images
    names: tuple[str, ...]  # of the classes
    rate: float  # learning rate


def digits() -> Images:
    """Load scikit-learn's handwritten digits."""
    data = dbo.data.digits()
    return _split(data.inputs / 16, data.labels, (1000, 297, 500), 0.1)


def clothes(folder: str | Path = FASHION) -> Images:
    """Read 16 000 images of Fashion-MNIST."""
    names = "train-images-idx3-ubyte.gz", "train-labels-idx1-ubyte.gz"
    images, labels = formats.idx(*(Path(folder, name) for name in names))
    _check.that(
        images.shape == (len(labels), 28, 28, 1) and labels.max() < 10,
        f"The files in {folder} are damaged, or of another data set.",
    )
    rows = images.reshape(-1, 28 * 28) / np.float32(255)
    dataset = _split(rows, labels, (5000, 1000, 10_000), 0.03)
    return dataset._replace(names=CLOTHES)


def _split(images, labels, sizes, rate):
    order = np.random.default_rng(0).permutation(len(labels))
    parts = np.split(order[: sum(sizes)], np.cumsum(sizes)[:-1])
    images, labels = images.astype(np.float32), labels.astype(np.int32)
    mean = images[parts[0]].mean(0)  # centered inputs make scores reliable
    sets = [{"image": images[part] - mean, "label": labels[part]} for part in parts]
    return Images(*sets, mean, tuple(map(str, range(10))), rate)


def start(data: dict, width: int) -> dict:
    """Return the initial parameters of a network with one hidden layer."""
    first, last = jax.random.split(jax.random.key(0))
    normal = jax.nn.initializers.lecun_normal()
    pixels = data["image"].shape[1]
    return {
        "hidden": (normal(first, (pixels, width)), jnp.zeros(width)),
        "out": (normal(last, (width, 10)), jnp.zeros(10)),
    }


def logits(params: dict, images: jax.Array) -> jax.Array:
    """Apply the network to images (b, pixels)."""
    (a, b), (c, d) = params["hidden"], params["out"]
    return jax.nn.gelu(images @ a + b) @ c + d


def losses(params: dict, data: dict) -> jax.Array:
    """Return one loss per image."""
    return optax.softmax_cross_entropy_with_integer_labels(
        logits(params, data["image"]), data["label"]
    )


def accuracy(params: dict, data: dict) -> float:
    """Return the fraction of images that are classified correctly."""
    predicted = logits(params, data["image"]).argmax(-1)
    return float(np.mean(predicted == data["label"]))


def trainer(data: dict, steps: int, rate: float):
    """Return training on all images as a differentiable function of their weights."""
    schedule = optax.warmup_cosine_decay_schedule(0.0, rate, steps // 5, steps)
    batches = dbo.epochs(data, batch_size=100, epochs=100 * steps // len(data["label"]))
    optimizer = optax.sgd(schedule, momentum=0.9)
    return dbo.training(dbo.weighted(losses), optimizer, batches)


def explain(images: Images) -> tuple[np.ndarray, Check]:
    """Score each training image for some tests, and check the scores by retraining."""
    train, params = trainer(images.train, 300, images.rate), start(images.train, 32)
    weights = jnp.ones(len(images.train["label"]))
    some = jax.tree.map(lambda leaf: leaf[:20], images.tests)

    def metrics(params):
        return losses(params, some)

    scores = dbo.influence(train, metrics, weights, params)
    return scores, dbo.retrain_check(
        train, metrics, scores, weights, params, drop=0.01, runs=20
    )


def corrupt(data: dict, share: float = 0.4) -> tuple[dict, np.ndarray]:
    """Add label noise by moving labels to the next class; also return its mask."""
    wrong = np.random.default_rng(1).random(len(data["label"])) < share
    return data | {"label": (data["label"] + wrong) % 10}, wrong


class Result(NamedTuple):
    """Result of retraining without the images that one criterion flags."""

    accuracy: float  # on the tests
    precision: (
        float | None
    )  # fraction of mislabeled images among those that were dropped
    suspicion: np.ndarray  # (n,), the criterion


def repair(images: Images, data: dict, wrong: np.ndarray) -> dict[str, Result]:
    """Retrain on noisy labels without the images that each of four criteria flags."""
    train, params = trainer(data, 500, images.rate), start(data, 64)
    weights = jnp.ones(len(wrong))
    trained = train(weights, params)
    clean = trainer(images.clean, 500, images.rate)
    reference = clean(jnp.ones(len(images.clean["label"])), params)
    gradient = jax.grad(lambda w: losses(train(w, params), images.clean).mean())
    criteria = {
        "dropped by loss": losses(trained, data),
        "dropped by loss, trained on clean images": losses(reference, data),
        "dropped by metagradient": gradient(weights),
        "truth known": wrong,
    }
    kept = accuracy(trained, images.tests)
    results = {"all kept": Result(kept, None, np.zeros(len(wrong)))}
    for name, criterion in criteria.items():
        suspicion = np.asarray(criterion, np.float32)
        worst = np.argsort(-suspicion)[: wrong.sum()]
        cleaned = accuracy(train(weights.at[worst].set(0.0), params), images.tests)
        results[name] = Result(cleaned, wrong[worst].mean(), suspicion)
    return results


def show_images(images: Images, scores: np.ndarray, shown: int = 5):
    """Draw test images, each with the training images that help and harm it most."""
    figure, axes = _subplots(shown, 7, figsize=(9, 1.55 * shown))
    side = round(images.train["image"].shape[1] ** 0.5)

    def draw(ax, data, number, title, color):
        pixels = data["image"][number] + images.mean
        ax.imshow(pixels.reshape(side, side), cmap="gray_r")
        name = images.names[data["label"][number]]
        ax.set_title(f"{name}{title}", fontsize=9, color=color)
        ax.set(xticks=[], yticks=[])
        ax.spines[:].set(color=color, linewidth=2)

    # The tests on which the training images have most effect.
    for row, test in zip(axes, np.argsort(-np.abs(scores).sum(1)), strict=False):
        order = np.argsort(scores[test])
        draw(row[0], images.tests, test, "", "black")
        for ax, number in zip(row[1:], [*order[:3], *order[:-4:-1]], strict=True):
            score = scores[test, number]
            color = COLORS[0] if score < 0 else COLORS[1]
            text = f" {score:+.3f}".replace("-", "−")
            draw(ax, images.train, number, text, color)
    axes[-1, 0].set_xlabel("test image")
    axes[-1, 2].set_xlabel("most helpful", color=COLORS[0])
    axes[-1, 5].set_xlabel("most harmful", color=COLORS[1])
    figure.suptitle("Influence of training images on the loss of a test image")
    return figure


def show_check(check: Check):
    """Draw predicted against measured changes of the test losses."""
    figure, ax = _subplots(figsize=(5, 4.5))
    ax.plot(check.predicted, check.retrained, ".", color=COLORS[0], alpha=0.5)
    ax.axline((0, 0), slope=1, color="black", linewidth=1)
    ax.locator_params(nbins=5)
    ax.set_title(f"Rank correlation {check.correlation:.3f}")
    ax.set_xlabel("predicted change of a test loss")
    ax.set_ylabel("change after training without 1 % of the images")
    return figure


def show_repair(results: dict[str, Result]):
    """Draw the test accuracy for each way to handle label noise."""
    figure, ax = _subplots(figsize=(8, 3))
    values = [result.accuracy for result in results.values()]
    colors = ["0.6", COLORS[4], COLORS[2], COLORS[0], "0.3"]
    bars = ax.barh(list(results), values, color=colors)
    ax.bar_label(bars, fmt="%.3f", padding=3)
    ax.invert_yaxis()
    ax.set(xlim=(0, 1), xlabel="test accuracy", title="40 % label noise")
    ax.spines[["top", "right"]].set_visible(False)
    return figure


def main(folder: str | Path, data: str | Path | None = None) -> None:
    """Compute and validate scores, filter noisy labels, and print and plot results."""
    known = data or FASHION.is_dir()
    images, folder = clothes(data or FASHION) if known else digits(), Path(folder)
    folder.mkdir(parents=True, exist_ok=True)
    count = len(images.train["label"])
    print(f"Scoring {count} images of {', '.join(images.names)} ...", flush=True)
    scores, check = explain(images)
    show_images(images, scores).savefig(folder / "images.png", dpi=150)
    show_check(check).savefig(folder / "check.png", dpi=150)
    print(f"Rank correlation with retraining: {check.correlation:.3f}")
    print("Moving 40 % of the labels to the next class ...\n", flush=True)
    results = repair(images, *corrupt(images.train))
    show_repair(results).savefig(folder / "labels.png", dpi=150)
    print(f"{'':42}{'test accuracy':>13}{'precision of dropped':>22}")
    for name, result in results.items():
        share = "" if result.precision is None else f"{result.precision:.0%}"
        print(f"{name:42}{result.accuracy:13.3f}{share:>22}")
    print(f"\nFigures: {folder}/images.png, check.png, labels.png. Code: {__file__}")
