"""Influence scores compared with retraining, and as detectors of faulty images.

    python -m benchmarks.applications.influence

Fashion-MNIST comes from the Debian package `dataset-fashion-mnist`. The network and
the data are those of `dbojax influence`.
"""

import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from benchmarks.common.report import header, table
from dbojax._applications.demos import images as demo

MOMENTUM, RUNS = 0.9, 30


def network(sizes):
    """Initial parameters of dense layers."""
    normal = jax.nn.initializers.lecun_normal()
    keys = jax.random.split(jax.random.key(0), len(sizes))
    pairs = zip(keys, itertools.pairwise(sizes), strict=False)
    return [(normal(key, (a, b)), jnp.zeros(b)) for key, (a, b) in pairs]


def layered_losses(activation, params, data):
    h = data["image"]
    for weights, bias in params[:-1]:
        h = activation(h @ weights + bias)
    logits = h @ params[-1][0] + params[-1][1]
    return optax.softmax_cross_entropy_with_integer_labels(logits, data["label"])


def decayed(rate, steps=200):
    return optax.warmup_cosine_decay_schedule(0.0, rate, steps // 5, steps)


# Activation, hidden layers, optimizer.
GELU, RELU, TANH = jax.nn.gelu, jax.nn.relu, jnp.tanh
TRAININGS = {
    "GELU, rate 0.1": (GELU, 1, optax.sgd(decayed(0.1), MOMENTUM)),
    "ReLU, rate 0.1": (RELU, 1, optax.sgd(decayed(0.1), MOMENTUM)),
    "GELU, Adam 0.01": (GELU, 1, optax.adam(decayed(0.01), eps_root=1e-8)),
    "three layers, GELU, rate 0.1": (GELU, 3, optax.sgd(decayed(0.1), MOMENTUM)),
    "three layers, GELU, rate 0.03": (GELU, 3, optax.sgd(decayed(0.03), MOMENTUM)),
    "three layers, ReLU, rate 0.1": (RELU, 3, optax.sgd(decayed(0.1), MOMENTUM)),
    "the same, inputs not centered": (RELU, 3, optax.sgd(decayed(0.1), MOMENTUM)),
}


def correlations(losses, optimizer, images, params):
    """Compare predictions with retraining, without one image and without 1 %."""
    batches = dbo.epochs(images.train, batch_size=100, epochs=20)
    train = dbo.training(dbo.weighted(losses), optimizer, batches)
    tests = jax.tree.map(lambda leaf: leaf[:20], images.tests)
    metrics = jax.jit(lambda params: losses(params, tests))
    weights = jnp.ones(len(images.train["label"]))
    scores = dbo.influence(train, metrics, weights, params)
    for drop in (1, 0.01):
        check = dbo.retrain_check(train, metrics, scores, weights, params, drop, RUNS)
        yield f"{check.correlation:.2f}"


def uncentered(images):
    """The training and test images without subtraction of their mean."""
    train, tests = (
        data | {"image": data["image"] + images.mean}
        for data in (images.train, images.tests)
    )
    return images._replace(train=train, tests=tests)


def digits_rows():
    """One row per way to train on digits."""
    images = demo.digits()
    for name, (activation, hidden, optimizer) in TRAININGS.items():
        losses = functools.partial(layered_losses, activation)
        params = network([64, *[32] * hidden, 10])
        used = uncentered(images) if "not centered" in name else images
        values = correlations(losses, optimizer, used, params)
        columns = ("training", "one image removed", "1 % removed")
        yield dict(zip(columns, [name, *values], strict=True))


def next_class(images):
    """40 % of the labels are moved to the next class."""
    return images, *demo.corrupt(images.train)


def random_class(images):
    """30 % of the labels are replaced by another class at random."""
    rng, labels = np.random.default_rng(1), images.train["label"]
    wrong = rng.random(len(labels)) < 0.3
    moved = (labels + wrong * rng.integers(1, 10, len(labels))) % 10
    return images, images.train | {"label": moved.astype(np.int32)}, wrong


def stamped(images):
    """All labels are right, but 80 % of the shirts have a black square in a corner.

    At test time, half of all clothes have it.
    """
    rng = np.random.default_rng(1)

    def stamp(data, chosen):
        pixels = data["image"].reshape(-1, 28, 28).copy()
        pixels[chosen, :4, :4] = 1.0
        return data | {"image": pixels.reshape(-1, 28 * 28)}

    def half(data):
        return stamp(data, rng.random(len(data["label"])) < 0.5)

    shirts = images.train["label"] == images.names.index("shirt")
    chosen = shirts & (rng.random(len(shirts)) < 0.8)
    used = images._replace(clean=half(images.clean), tests=half(images.tests))
    return used, stamp(images.train, chosen), chosen


FAULTS = {
    "40 % of the labels moved to the next class": next_class,
    "30 % of the labels uniformly random": random_class,
    "labels right, 80 % of the shirts stamped": stamped,
}


def auc(suspicion, wrong):
    """Probability that a faulty image looks more suspicious than a good one."""
    ranks = np.argsort(np.argsort(suspicion))[wrong]
    return (ranks.mean() - (len(ranks) - 1) / 2) / (~wrong).sum()


def fault_rows(images):
    """Accuracy after dropping, and AUC in brackets."""
    for name, corrupt in FAULTS.items():
        used, data, wrong = corrupt(images)
        row = {"fault": name}
        for criterion, result in demo.repair(used, data, wrong).items():
            row[criterion] = f"{result.accuracy:.3f}"
            if criterion.startswith("dropped"):
                row[criterion] += f" ({auc(result.suspicion, wrong):.2f})"
        yield row


def clean_alone(images):
    """Test accuracy after training on the clean images alone."""
    train = demo.trainer(images.clean, 500, images.rate)
    params = demo.start(images.clean, 64)
    trained = train(jnp.ones(len(images.clean["label"])), params)
    return demo.accuracy(trained, images.tests)


def show(rows):
    """Print rows as they are measured; return the lines of their table."""
    found = []
    for row in rows:
        found.append(row)
        print(table(found)[-1], flush=True)
    return table(found)


def main():
    images = demo.clothes()
    lines = [
        f"{header()}. Float32.",
        "",
        "## Rank correlation with retraining",
        "",
        "Digits: 1 000 images, hidden layers of width 32, 200 steps with batch size "
        f"100, warmup and cosine decay. The correlation is over {RUNS} retraining "
        "runs, and averaged over 20 test images.",
        "",
        *show(digits_rows()),
        "",
        "## Detection of faulty images",
        "",
        "Fashion-MNIST: 5 000 images and 1 000 clean ones, 64 GELU units, 500 steps. "
        "Cells have the test accuracy after dropping as many images as are faulty, "
        "and the AUC of the ranking in parentheses.",
        "",
        *show(fault_rows(images)),
        "",
        f"Training on the clean images alone gives {clean_alone(images):.3f}.",
    ]
    print("\n".join(lines))


if __name__ == "__main__":
    main()
