"""Four sites learn features of MNIST as x, with a linear classifier on them as y.

    python split.py sites
    dbojax launch -n 4 --devices 1 train.py sites

Each process reads only the file of its own site. A killed run resumes.
"""

import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo

SITES, STEPS, BATCH = 4, 200, 64


def initial(seed):
    """Return 108 736 parameters of two hidden layers, and those of the classifier."""
    rng = np.random.default_rng(seed)
    x = [
        (rng.standard_normal((a, b), "f4") / a**0.5, np.zeros(b, "f4"))
        for a, b in ((784, 128), (128, 64))
    ]
    return x, (np.zeros((64, 10), "f4"), np.zeros(10, "f4"))


def logits(x, y, images):
    """Apply the network."""
    for weights, bias in x:
        images = jax.nn.relu(images @ weights + bias)
    return images @ y[0] + y[1]


def upper(x, y, batch):
    """Return the cross-entropy of one site."""
    images, labels = batch
    losses = optax.softmax_cross_entropy_with_integer_labels
    return losses(logits(x, y, images), labels).mean()


def lower(x, y, batch):
    """Add a ridge, which gives the classifier a unique optimum."""
    return upper(x, y, batch) + 0.01 * optax.tree.norm(y, squared=True)


@jax.jit
def accuracy(x, y, data):
    """Score each site's own model on its own images; one number crosses the link."""
    images, labels = data
    return jnp.mean(dbo.nodes.vmap(logits)(x, y, images).argmax(-1) == labels)


def load(directory, part, mesh):
    """Return images and labels with the sites on axis 0."""

    def read(site):
        with np.load(f"{directory}/site{site}.npz") as file:
            return file[f"{part}_images"], file[f"{part}_labels"]

    return dbo.load(read, SITES, mesh)


def levels(train):
    """Give the even rows to the upper level, and the odd rows to the lower one."""
    return dbo.Batch(*(tuple(a[:, first::2] for a in train) for first in (0, 1)))


problem = dbo.Problem(upper, lower)

if __name__ == "__main__":
    dbo.processes.start()
    directory, mesh = sys.argv[1], dbo.mesh(SITES)
    train, test = load(directory, "train", mesh), load(directory, "test", mesh)
    method = dbo.algorithms.ef_soba_plus(problem, STEPS)
    state, history = dbo.run(
        method,
        jax.random.key(0),
        dbo.start(method, *initial(0), mesh, n=SITES),
        dbo.data.samplers.minibatches(levels(train), BATCH),
        STEPS,
        evaluate=lambda state: {"accuracy": accuracy(state.x, state.y, test)},
        callbacks=[dbo.progress()],
        checkpoint=f"{directory}/run",
    )
    megabytes = history["total_bytes"][-1] / 1e6
    print(f"Test accuracy: {history['accuracy'][-1]:.2%}, for {megabytes:.1f} MB.")
