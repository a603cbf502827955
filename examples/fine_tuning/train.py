"""Four sites fine-tune adapters as y, and learn as x which sources to believe.

    python split.py sites
    python train.py sites                  # all sites in one process
    dbojax launch -n 4 train.py sites      # or a process for each

A process reads only the files of its own sites. A killed run resumes.
"""

import argparse
import functools
import json
from pathlib import Path

import encoder
import jax
import jax.numpy as jnp
import numpy as np
import optax
import safetensors.numpy
from matplotlib.figure import Figure
from split import IS_WRONG, SITES

import dbojax as dbo

CLASSES, BATCH = 20, 8
entropy = optax.softmax_cross_entropy_with_integer_labels


def logits(model: encoder.Encoder, y: encoder.Weights, tokens: jax.Array) -> jax.Array:
    """Classify texts. The pretrained weights are no part of y, so they are not sent."""
    return model.features(y, tokens) @ y["classifier.weight"].T + y["classifier.bias"]


def weights(x: jax.Array) -> jax.Array:
    """Return the weight of each source, which starts at 1."""
    return 2 * jax.nn.sigmoid(x)


def problem(model: encoder.Encoder, start: encoder.Weights) -> dbo.Problem:
    """Return the loss on trusted texts, and the weighted loss on all others."""

    def upper(x, y, batch):
        tokens, labels = batch
        return entropy(logits(model, y, tokens), labels).mean()

    def lower(x, y, batch):
        tokens, labels, sources = batch
        losses = weights(x)[sources] * entropy(logits(model, y, tokens), labels)
        ridge = optax.tree.norm(optax.tree.sub(y, start), squared=True)
        return losses.mean() + 1e-3 * ridge

    return dbo.Problem(upper, lower)


def train(model: encoder.Encoder, flags: argparse.Namespace) -> tuple:
    """Return x, y and the history."""

    def read(part: str, site: int) -> tuple[np.ndarray, ...]:
        file = flags.directory / f"site{site}.json"
        texts, *columns = json.loads(file.read_bytes())[part]
        return model.tokens(texts, flags.tokens), *map(np.int32, columns)

    mesh = dbo.mesh(SITES)
    trusted, doubtful, test = (
        dbo.load(functools.partial(read, part), SITES, mesh)
        for part in ("trusted", "train", "test")
    )
    start = model.adapters(np.random.default_rng(0)) | {
        "classifier.weight": np.zeros((CLASSES, model.config["hidden_size"]), "f4"),
        "classifier.bias": np.zeros(CLASSES, "f4"),
    }
    rate = optax.warmup_cosine_decay_schedule(
        0, flags.rate, flags.steps // 20, flags.steps
    )
    method = dbo.algorithms.ef_soba_plus(
        problem(model, start), flags.steps, lower_step=optax.adam(rate)
    )

    @jax.jit
    def scores(state, tokens, labels):
        _, y = method.solution(state)  # the copy that has not seen the trusted texts
        found = dbo.nodes.vmap(functools.partial(logits, model))(y, tokens)
        return {"accuracy": jnp.mean(found.argmax(-1) == labels)}

    state, history = dbo.run(
        method,
        jax.random.key(0),
        dbo.start(method, np.zeros(len(IS_WRONG), "f4"), start, mesh, n=SITES),
        dbo.data.samplers.minibatches(dbo.Batch(trusted, doubtful), BATCH),
        flags.steps,
        evaluate=lambda state: scores(state, *test),
        measure=10,
        callbacks=[dbo.progress()],
        checkpoint=flags.out / "checkpoints",
    )
    return *jax.device_get(dbo.node_mean(method.solution(state))), history


def draw(x: np.ndarray, file: Path) -> None:
    """Draw the weights; only this figure knows which sources are wrong."""
    figure = Figure((7, 2.8), layout="constrained")
    axes = figure.subplots()
    for own, style, label in (~IS_WRONG, "C0o", "right"), (IS_WRONG, "C1x", "wrong"):
        axes.plot(np.flatnonzero(own), weights(x)[own], style, label=f"{label} labels")
    axes.axhline(1, color="gray", linestyle=":", label="start")
    axes.set(xlabel="source, ten for each site", ylabel="weight", ylim=(-0.1, 2.1))
    figure.legend(loc="outside upper center", ncols=3, frameon=False)
    figure.savefig(file, dpi=130)


def main() -> None:
    """Train, and write the adapters and the figure."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=Path, help="what split.py has written")
    parser.add_argument(
        "--model",
        default="google/bert_uncased_L-2_H-128_A-2",
        help="a BERT's name on Hugging Face, or its directory",
    )
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--tokens", type=int, default=32, help="of each text")
    parser.add_argument("--rate", type=float, default=0.01, help="Adam's largest")
    flags = parser.parse_args()
    if not any(flags.directory.glob("site*.json")):
        parser.error(f"There are no sites. Run `python split.py {flags.directory}`.")
    # Other settings must not resume this run.
    name = Path(flags.model).resolve().name
    flags.out = flags.directory / f"{name}-{flags.steps}-{flags.tokens}-{flags.rate}"

    dbo.processes.start()
    try:
        model = encoder.load(flags.model)
    except ValueError as error:
        parser.error(str(error))
    x, y, history = train(model, flags)
    if jax.process_index() == 0:
        safetensors.numpy.save_file(y, flags.out / "adapters.safetensors")
        draw(x, flags.out / "weights.png")
        megabytes = history["total_bytes"][-1] / 1e6
        print(f"Test accuracy: {history['accuracy'][-1]:.1%}, for {megabytes:.1f} MB.")
        print(*history.problems(), f"The results are in {flags.out}.", sep="\n")


if __name__ == "__main__":
    main()
