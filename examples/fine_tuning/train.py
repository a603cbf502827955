"""Sites fine-tune adapters as y, and learn as x which sources to believe.

    python split.py sites                            # or write a file for each site
    python train.py sites                            # all sites in one process
    dbojax launch -n 4 --devices 1 train.py sites    # or a process for each, on CPUs

With a GPU for each process, omit `--devices`. A killed run resumes. After a change of
the texts, it starts from scratch and replaces the results.

A site's file is CSV or JSON Lines; other files are named and left out. Sites may differ
in size, and may lack some labels. Flags give other names to the four columns:

- `text`, and `label`, which is any name or number. Test texts whose label no other text
  has, such as -1 or an empty cell, are reported and left out.
- `part` is trusted, train or test; some site needs each of the first two. Without it, a
  random tenth of each label's texts is trusted, a tenth is for the test, and equal
  texts stay together. Such trusted labels are only as good as the file's others.
- `source` is by default the file's name. Equal names are one source, also at different
  sites. All sources start with the same weight.

The number of processes must divide that of the sites. They take the files in the order
of their names, and each needs only its own. They tell each other the names of files,
labels and sources, the numbers of texts, and a digest of each file.

`--model` takes a name such as sentence-transformers/all-MiniLM-L6-v2, or a directory
with config.json, model.safetensors or its shards, and tokenizer.json or vocab.txt. A
deeper model may need a lower `--rate`. Only BERT's encoder and tokenizer work.

The results are weights.json with each source's weight, and adapters.safetensors with
the adapters and the classifier. An adapted weight is weight + 2 * lora_B @ lora_A. The
directory peft has them in PEFT's format, with the tokenizer's handling of case.
"""

import argparse
import functools
import json
from pathlib import Path

import encoder
import jax
import numpy as np
import optax
import sites
from matplotlib.figure import Figure
from split import IS_WRONG

import dbojax as dbo

BATCH = 8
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
        tokens, labels, _ = batch.data
        return batch.mean(entropy(logits(model, y, tokens), labels))

    def lower(x, y, batch):
        tokens, labels, sources = batch.data
        losses = weights(x)[sources] * entropy(logits(model, y, tokens), labels)
        ridge = optax.tree.norm(optax.tree.sub(y, start), squared=True)
        return batch.mean(losses) + 1e-3 * ridge

    return dbo.Problem(upper, lower)


def train(model: encoder.Encoder, flags: argparse.Namespace) -> tuple:
    """Train and export the model; return x, y and the history."""
    tokens = functools.partial(model.tokens, length=flags.tokens)
    given = {k: v for k, v in vars(flags).items() if k in sites.Layout._fields}
    data = sites.load(flags.directory, tokens, flags.encoding, sites.Layout(**given))
    classes, parts = len(data.labels), data.parts
    if jax.process_index() == 0:
        print(f"{data.count} sites and {len(data.sources)} sources.")
        print(f"{classes} labels: {data.labels[:20]}")
    start = model.adapters(np.random.default_rng(0)) | {
        "classifier.weight": np.zeros((classes, model.config["hidden_size"]), "f4"),
        "classifier.bias": np.zeros(classes, "f4"),
    }
    rate = optax.warmup_cosine_decay_schedule(
        0, flags.rate, flags.steps // 20, flags.steps
    )
    method = dbo.algorithms.ef_soba_plus(
        problem(model, start), flags.steps, lower_step=optax.adam(rate)
    )

    def accuracy(y, test):
        tokens, labels, _ = test.data
        found = jax.lax.map(lambda a: logits(model, y, a[None]), tokens, batch_size=250)
        return test.mean(found[:, 0].argmax(-1) == labels)

    @jax.jit
    def scores(state, test):
        _, y = method.solution(state)  # the copy that has not seen the trusted texts
        return {"accuracy": dbo.nodes.vmap(accuracy)(y, test).mean()} if test else {}

    state, history = dbo.run(
        method,
        jax.random.key(0),
        dbo.start(
            method, np.zeros(len(data.sources), "f4"), start, data.mesh, data.count
        ),
        dbo.data.samplers.minibatches(
            dbo.Batch(parts["trusted"], parts["train"]), BATCH
        ),
        flags.steps,
        evaluate=lambda state: scores(state, parts.get("test")),
        measure=10,
        callbacks=[dbo.progress()],
        checkpoint=flags.out / f"checkpoints-{data.digest}".rstrip("-"),
    )
    x, y = jax.device_get(dbo.node_mean(method.solution(state)))
    if jax.process_index() == 0:
        export(x, y, data, flags)
    return x, y, history


def export(
    x: np.ndarray, y: encoder.Weights, data: sites.Sites, flags: argparse.Namespace
) -> None:
    """Write the sources' weights, and the folder that predict.py reads."""
    named = dict(zip(data.sources, weights(x).tolist(), strict=True))
    (flags.out / "weights.json").write_text(json.dumps(named, indent=2))
    (folder := flags.out / "peft").mkdir(exist_ok=True)
    base = str(path.resolve()) if (path := Path(flags.model)).is_dir() else flags.model
    encoder.save_for_peft(y, base, folder)
    # Under the name "classifier", transformers would feed it the pooler's output.
    head = {name: y[f"classifier.{name}"] for name in ("weight", "bias")}
    encoder.save(head, folder / "head.safetensors")
    about = {"model": base, "labels": data.labels, "tokens": flags.tokens}
    about["tokenizer"] = encoder.tokenizer_options(base)
    (folder / "head.json").write_text(json.dumps(about, indent=2))


def draw(x: np.ndarray, file: Path, is_planted: bool = True) -> None:
    """Draw the weights; only this figure knows which sources are wrong."""
    figure = Figure((7, 2.8), layout="constrained")
    axes = figure.subplots()
    kinds = [(np.ones(len(x), bool), "C0o", "learned")]
    if is_planted and len(x) == len(IS_WRONG):
        kinds = [(~IS_WRONG, "C0o", "right labels"), (IS_WRONG, "C1x", "wrong labels")]
    for own, style, label in kinds:
        axes.plot(np.flatnonzero(own), weights(x)[own], style, label=label)
    axes.locator_params("x", integer=True)
    axes.axhline(1, color="gray", linestyle=":", label="start")
    axes.set(xlabel="source", ylabel="weight", ylim=(-0.1, 2.1))
    figure.legend(loc="outside upper center", ncols=3, frameon=False)
    figure.savefig(file, dpi=130)


def main() -> None:
    """Train, and write the adapters and the figure."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("directory", type=Path, help="holds a file for each site")
    parser.add_argument(
        "--model",
        default="google/bert_uncased_L-2_H-128_A-2",
        help="a BERT's name on Hugging Face, or its directory",
    )
    parser.add_argument("--steps", type=int, default=600)
    parser.add_argument("--tokens", type=int, default=32, help="of each text")
    parser.add_argument("--rate", type=float, default=0.01, help="Adam's largest")
    parser.add_argument("--encoding", help="of the files, if not UTF-8")
    for name in sites.COLUMNS:
        parser.add_argument(
            f"--{name}-column", default=name, metavar="NAME", help=f"if not `{name}`"
        )
    parser.add_argument(
        "--seed", type=int, default=0, help="splits files without parts"
    )
    flags = parser.parse_args()
    if not (files := sites.files(flags.directory)):
        sites.name_others(flags.directory)
        parser.error(
            f"{flags.directory} has no CSV or JSON Lines file of a site. "
            f"`python split.py {flags.directory}` writes an example."
        )
    # Other settings must not resume this run.
    name = Path(flags.model).resolve().name
    flags.out = flags.directory / f"{name}-{flags.steps}-{flags.tokens}-{flags.rate}"

    dbo.processes.start()
    try:
        x, y, history = train(encoder.load(flags.model), flags)
    except (ValueError, FileNotFoundError) as error:
        parser.error(str(error))
    if jax.process_index() == 0:
        encoder.save(y, flags.out / "adapters.safetensors")
        draw(x, flags.out / "weights.png", sites.is_of_split(min(files)))
        score = f"{history['accuracy'][-1]:.1%}" if "accuracy" in history else "unknown"
        print(f"Test accuracy: {score}, for {history['total_bytes'][-1] / 1e6:.1f} MB.")
        print(*history.problems(), f"The results are in {flags.out}.", sep="\n")


if __name__ == "__main__":
    main()
