"""The command ``dbojax influence --ask``: data attribution for a language model.

This file is also an example to read. It fine-tunes LoRA adapters of a pretrained
language model on some texts. `dbo.influence` scores each text's effect on an answer of
the model, and leave-one-out retraining validates the scores.
"""

import functools
import json
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from dbojax._applications.metagradients import Check
from dbojax._helpers import _check
from dbojax._helpers._text import for_figure, for_terminal, write_csv
from dbojax._tracing.fingerprint import digest
from dbojax.data import text_files
from dbojax.data.texts import Text, pair, split_answer
from dbojax.models import causal_lm as language_model
from dbojax.plots import _COLOURS as COLORS
from dbojax.plots import _subplots

TOWNS = Path(__file__).with_name("towns.csv")  # short texts about invented towns
ASK = "Most families in Kestrin earn their living with | glass"
BATCH, EPOCHS = 8, 4
RATE = 0.012  # learning rate, times the square root of the number of steps
SHOWN = 6  # texts in each list


def trainer(
    losses: Callable,
    data: dict,
    *,
    epochs: int | None = None,
    batch_size: int | None = None,
    learning_rate: float | None = None,
    **options: Any,
):
    """Return the training of adapters as a function of the weights of the texts."""
    size = min(batch_size or BATCH, len(data["tokens"]))
    batches = dbo.epochs(data, batch_size=size, epochs=epochs or EPOCHS)
    steps = batches.steps
    # Scores of longer training runs need smaller step sizes.
    peak = learning_rate or RATE / math.sqrt(steps)
    rate = optax.warmup_cosine_decay_schedule(0.0, peak, steps // 5, steps)
    optimizer = optax.adam(rate, eps_root=1e-8)
    options |= {"segment": math.gcd(steps, 8)}  # equal segments compile once
    return dbo.training(dbo.weighted(losses), optimizer, batches, **options)


class Notes:
    """A cache of results in a file, from which an interrupted run resumes."""

    def __init__(self, file: Path, name: str):
        self.file, self.known = file, {"name": name}
        if file.exists():
            stored = json.loads(file.read_text())
            self.known = stored if stored["name"] == name else self.known

    def get(self, key: str, compute: Callable[[], Any]) -> np.ndarray:
        """Return a value from the file, or compute it and write it there."""
        if key not in self.known:
            self.known[key] = np.asarray(compute()).tolist()
            part = self.file.with_suffix(".part")
            part.write_text(json.dumps(self.known))
            part.replace(self.file)
        return np.asarray(self.known[key], np.float32)


def show(texts: list[str], scores: np.ndarray, title: str, check: Check | None):
    """Draw the texts that help and harm most, and the validation by retraining."""
    order = np.argsort(scores)
    shown = [*order[:SHOWN], *order[-SHOWN:]] if len(order) > 2 * SHOWN else order
    columns = {"ncols": 2, "width_ratios": [2, 1]} if check else {}
    figure, axes = _subplots(figsize=(12 if check else 8, 6), **columns)
    ax = axes[0] if check else axes
    values = scores[shown]
    labels = [for_figure(_short(texts[i], 60)) for i in shown]
    colors = [COLORS[0] if value < 0 else COLORS[1] for value in values]
    ax.barh(range(len(shown)), values, color=colors)
    ax.set_yticks(range(len(shown)), labels, fontsize=9)
    ax.invert_yaxis()
    ax.set_xlabel("influence on the loss (negative: helpful)")
    figure.suptitle(f"Influence of each text on: {for_figure(_short(title, 80))}")
    if check:
        ax = axes[1]
        changes = check.predicted.mean(1), check.retrained.mean(1)
        ax.plot(*changes, "o", color=COLORS[0])
        ax.axline((0, 0), slope=1, color="black", linewidth=1)
        ax.set_title(f"Rank correlation {check.correlation:.2f}")
        ax.set_xlabel("predicted change without a text")
        ax.set_ylabel("change after retraining")
    return figure


def table(texts: list[str], scores: np.ndarray, order: np.ndarray) -> str:
    """Return some texts with their scores."""
    return "\n".join(f"  {scores[i]:+8.3f}  {_line(texts[i])}" for i in order)


def _short(text: str, width: int) -> str:
    """Return the start and the end of a text, where its answer is, in one line."""
    text, half = " ".join(text.split()), width // 2
    return text if len(text) <= width else f"{text[:half]}…{text[1 - half :]}"


def _line(text: str) -> str:
    return for_terminal(_short(text, 300))


def _question(ask: str) -> Text:
    """Return a question, in which a single pipe needs no spaces around it."""
    prompt, _, answer = ask.partition(" | " if " | " in ask else "|")
    is_pair = " | " in ask or ask.count("|") == 1
    return pair(prompt.rstrip(), answer.lstrip()) if is_pair else split_answer(ask)


def _print_lists(texts: list[str], asks: Sequence[str], scores: np.ndarray) -> None:
    """Print the most helpful texts for each answer, then the most harmful others."""
    helpful = set()
    for ask, row in zip(asks, scores, strict=True):
        order = np.argsort(row)[: min(SHOWN, (row < 0).sum())]
        helpful.update(order.tolist())
        print(f"\n{_line(ask)}\nThis answer would be less likely without these texts:")
        print(table(texts, row, order) or "  (none)")
    harm = scores.max(0)
    harmful = [i for i in np.argsort(-harm) if harm[i] > 0 and i not in helpful]
    print("\nThese texts make an answer less likely. Check them for errors.")
    print("(Errors that begin like the right answer are not detected.)")
    print(table(texts, harm, np.array(harmful[: SHOWN * len(asks)])) or "  (none)")


class Question(NamedTuple):
    """A fine-tuning run, and the losses of some answers of the model."""

    texts: list[str]
    train: Callable  # (weights of the texts, adapters) -> adapters
    start: Any  # initial adapters
    asked: Callable  # adapters -> losses of the answers
    notes: Notes

    def check(self, scores: np.ndarray, runs: int) -> Check:
        """Train without one text at a time; compare with the scores (answers, n)."""
        weights = jnp.ones(len(self.texts))

        def loss(new, _):
            train = functools.partial(self.train, jnp.asarray(new), self.start)
            return self.notes.get(digest(new), lambda: self.asked(train()))

        # From the most helpful to the most harmful text, evenly by rank.
        order = np.argsort(scores.mean(0))
        ranks = np.linspace(0, len(order) - 1, runs).round().astype(int)
        left_out = [[int(text)] for text in order[np.unique(ranks)]]
        check = dbo.retrain_check(
            loss, np.asarray, scores, weights, self.start, drop=left_out
        )
        print(f"{'predicted':>11}{'actual':>9}  change of the loss without this text")
        changes = (each.mean(1) for each in (check.predicted, check.retrained))
        rows = zip(left_out, *changes, strict=True)
        for [text], said, real in rows:
            print(f"{said:+11.3f}{real:+9.3f}  {_line(self.texts[text])}")
        advice = "The ranking is reliable."
        if not check.correlation > 0.8:
            advice = "Only the top texts may be reliable. Try more confident answers."
        print(f"Rank correlation: {check.correlation:.2f}. {advice}")
        return check


def main(
    asks: Sequence[str],
    file: str | Path | None = None,
    name: str = language_model.DEFAULT,
    folder: str | Path = "influence",
    column: str | None = None,
    runs: int = 10,
    length: int = 1024,
    *,
    split: bool = True,
    encoding: str | None = None,
    epochs: int | None = None,
    batch_size: int | None = None,
    learning_rate: float | None = None,
) -> None:
    """Train on the texts of a file; print, plot and store their influence."""
    recipe: dict[str, Any] = {
        "epochs": epochs,
        "batch_size": batch_size,
        "learning_rate": learning_rate,
    }
    for option, value in recipe.items():
        good = value is None or 0 < value < math.inf
        _check.that(
            good, f"`--{option.replace('_', '-')}` must be positive, got {value}."
        )
    corpus = text_files.load(file or TOWNS, column, split=split, encoding=encoding)
    folder, texts = Path(folder).expanduser(), corpus.texts
    print(f"{corpus}\nLoading {_line(str(name))} ...", flush=True)
    model = language_model.load(name)
    data = model.encode(texts, length)
    questions = model.encode(list(map(_question, asks)), length)
    advice = f"within {length} tokens. Increase `--length`."
    _check.that(data["mask"].any(), f"No text has its answer {advice}")
    _check.that(questions["mask"].any(1).all(), f"An `--ask` has no answer {advice}")
    folder.mkdir(parents=True, exist_ok=True)
    weights, start = jnp.ones(len(texts)), model.adapters(jax.random.key(0))

    def asked(adapters):
        return model.losses(adapters, questions)

    train = trainer(model.losses, data, **recipe)
    cost = train.cost(weights, start, len(asks))
    print(f"{len(texts)} texts. {cost}")
    minutes = max(1, round(runs * cost.training / 60))
    if runs > 2:
        print(f"Then {runs} leave-one-out runs take about {minutes} min more.")
    trained = train(weights, start)
    alike = dbo.tracin(model.losses, asked, [start, trained], data)
    losses = np.asarray([asked(start), asked(trained)]).T
    for ask, (before, after), row in zip(asks, losses, alike, strict=True):
        print(f"\n{_line(ask)}")
        print(f"Loss: {before:.2f} before fine-tuning, {after:.2f} after it.")
        print("Texts whose gradients are most similar to the answer's (TracIn):")
        print(table(texts, row, np.argsort(row)[:SHOWN]), flush=True)

    setup = repr((model.config, recipe, BATCH, EPOCHS, RATE))
    notes = Notes(folder / "notes.json", digest(setup, model.weights, data, questions))
    stored = trainer(
        model.losses, data, **recipe, folder=folder / "states", progress=True
    )
    scores = notes.get("scores", lambda: dbo.influence(stored, asked, weights, start))
    _print_lists(texts, asks, scores)
    header = ["text", *(f"effect on: {ask}" for ask in asks), "number in the file"]
    order = np.argsort(scores.mean(0))
    rows = ((texts[i], *scores[:, i], corpus.numbers[i]) for i in order)
    write_csv(folder / "texts.csv", [header, *rows], encoding="utf-8-sig")

    check = None
    if runs > 2:
        print(f"\n{runs} leave-one-out runs, about {minutes} min:", flush=True)
        notes.get(digest(np.asarray(weights)), lambda: asked(trained))
        check = Question(texts, train, start, asked, notes).check(scores, runs)
    title = _question(asks[0]) if len(asks) == 1 else f"{len(asks)} answers"
    figure = show(texts, scores.mean(0), title, check)
    figure.savefig(folder / "texts.png", dpi=150)
    print(f"\nFiles: {_line(str(folder))}/texts.png and texts.csv. Code: {__file__}")
