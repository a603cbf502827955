"""``dbojax bench --task sources``: fine-tune a language model on weighted sources."""

import argparse
import functools
import hashlib
import io
import math
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import jax
import numpy as np

from dbojax import _runner as runner
from dbojax import nodes, tasks
from dbojax._checkpoint import run_directory
from dbojax._helpers import _check, _text
from dbojax.bench import directory, experiment
from dbojax.bench.engine import store
from dbojax.bench.registry import components
from dbojax.bench.report import figures, formats, tables
from dbojax.bench.sources import example_texts, recipes
from dbojax.data import corpora
from dbojax.models import causal_lm
from dbojax.nodes.placing import largest_mesh

NAME = "sources"
_RUNS = "source_runs"  # the directory of the checkpoints
_FILES = "sources.md", "weights.csv", "weights.png", "weights.pdf"
_TARGET_SEQUENCES = 128  # for validation, and for the test
_SCORED_TOKENS = 512  # at a time; each has a logit for the whole vocabulary

# Flags that other tasks have, too, with their defaults here.
_SHARED: dict[str, Any] = {
    "model": causal_lm.DEFAULT,
    "methods": ["dense_uniform", "relay_learned"],
    "graph": "ring",
    "steps": 64,
    "batch_size": 1,
    "budget": 0.01,
    "test": None,
    "encoding": None,
}
# name -> default, type, help
_OWN: dict[str, tuple[Any, Any, str]] = {
    "sources": (None, Path, "a file or directory for each node"),
    "target": (None, Path, "a file or directory with a sample of the target"),
    "column": (None, str, "of the texts, in files of records"),
    "length": (32, int, "tokens per sequence"),
    "local_steps": (4, int, "steps per round of the relayed methods"),
    "learning_rate": (3e-3, float, "peak learning rate of Adam"),
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the flags that only this task has."""
    group = parser.add_argument_group(
        f"--task {NAME}",
        "Fine-tune a language model with LoRA on one source of text per node, and "
        "learn the sources' weights. Without --sources, the texts come from installed "
        f"packages. Methods: {', '.join(recipes.METHODS)}. It also takes "
        + ", ".join(f"{_flag(k)} {_shown(v)}" for k, v in _SHARED.items() if v)
        + ", shown with their defaults, and --test with other texts of the target "
        "(default: half of --target). Here --budget is a number: the bytes per link of "
        "the relayed methods, relative to dense all-reduce.",
    )
    for name, (default, kind, description) in _OWN.items():
        group.add_argument(
            _flag(name),
            type=kind,
            nargs="+" if name == "sources" else None,
            default=argparse.SUPPRESS,
            help=description + (f" (default: {default})" if default else ""),
        )


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _shown(value: Any) -> str:
    return ",".join(value) if isinstance(value, list) else str(value)


def is_requested(flags: argparse.Namespace) -> bool:
    """Return whether a command line is for this task."""
    own = [name for name in _OWN if name in flags]
    task = getattr(flags, "task", NAME if "sources" in own else None)
    if own and task != NAME:
        raise ValueError(f"{_flag(own[0])} needs `--task {NAME}`.")
    return task == NAME


def main(flags: argparse.Namespace) -> int:
    """Run the command, and return its exit status."""
    options, out = _options(flags), flags.out.expanduser()
    _check.require("matplotlib", "The figure", "bench")
    files = [*_FILES, *map(_adapter_file, options.methods)]
    directory.Directory(out).check(files)
    texts, validation, test = _texts(options)
    graph = components.make("graph", components.GRAPHS, options.graph, len(texts))
    training = recipes.Training(
        graph, options.steps, options.batch_size, options.local_steps, options.budget
    )
    task = _task(options, texts, validation, test)
    chosen = {
        name: recipes.METHODS[name](task, training, options.learning_rate)
        for name in options.methods
    }
    mesh, results = largest_mesh(task.n), {}
    identity = _identity(options, task, mesh.size)
    checkpoints = {name: out / _RUNS / f"{name}-{identity}" for name in chosen}
    with directory.claimed(out, files) as claimed:
        assert claimed is not None
        for path in checkpoints.values() if flags.fresh else ():
            with run_directory.opened(path, resume=False):
                pass  # opening deletes the checkpoints
        for name, recipe in chosen.items():
            print(f"Training {name}", file=sys.stderr)
            results[name] = recipes.train(
                task,
                training,
                recipe,
                mesh=mesh if mesh.size > 1 else None,
                checkpoint=checkpoints[name],
                callbacks=[runner.progress()],
            )
        before = task.evaluate(nodes.replicate((task.x0, task.y0), 1))
        cells = [_losses(before, results), _weights(list(texts), results)]
        _write(claimed, list(texts), results, cells)
    print(*map(formats.as_text, cells), sep="\n\n")
    written = ", ".join(files)
    print(f"\nIn {_text.for_terminal(out)}: {written}")
    return 0


def _options(flags: argparse.Namespace) -> SimpleNamespace:
    """Return the flags with their defaults, after checking them."""
    defaults = _SHARED | {name: default for name, (default, *_) in _OWN.items()}
    given = {k: v for k, v in vars(flags).items() if v is not None}
    foreign = {"file", "sweep", "grid", "executor"}
    foreign |= {field.name for field in experiment.options()}
    for name in sorted(given.keys() & foreign - {"task", *defaults}):
        what = "a TOML file" if name == "file" else _flag(name)
        raise ValueError(f"`--task {NAME}` does not take {what}.")
    options = SimpleNamespace(**{k: given.get(k, v) for k, v in defaults.items()})
    try:
        options.budget = float(options.budget)
    except ValueError:
        raise ValueError(f"--budget must be a number, got {options.budget}.") from None
    for name, default in defaults.items():
        value = getattr(options, name)
        good = not isinstance(default, int | float) or 0 < value < math.inf
        _check.that(good, f"{_flag(name)} must be positive, got {value}.")
    _check.that(
        options.methods and set(options.methods) <= set(recipes.METHODS),
        f"--methods must be among {list(recipes.METHODS)}, got {options.methods}.",
    )
    _check.that(
        options.steps % options.local_steps == 0,
        f"--steps must be a multiple of --local-steps, {options.local_steps}; got "
        f"{options.steps}.",
    )
    _check.that(
        options.sources is None or (len(options.sources) > 1 and options.target),
        "--sources needs at least two paths, and a --target.",
    )
    return options


def _adapter_file(method: str) -> str:
    return f"adapters_{method}.npz"


def _texts(options: Any) -> tuple[dict[str, list[str]], list[str], list[str]]:
    """Return the documents of each source, of the validation, and of the test."""

    def read(path: Path) -> list[str]:
        return corpora.read(path, options.column, encoding=options.encoding)

    if paths := options.sources:
        names = [path.name or str(path) for path in paths]
        if len(set(names)) < len(names):
            names = list(map(str, paths))
        _check.that(len(set(names)) == len(names), "--sources names a path twice.")
        texts = dict(zip(names, map(read, paths), strict=True))
    else:
        texts = example_texts.sources()
    target = read(options.target) if options.target else example_texts.target()
    if options.test:
        return texts, target, read(Path(options.test))
    validation, test = corpora.split(target, 2)
    return texts, validation, test


def _task(
    options: Any, texts: Mapping[str, list[str]], validation: list[str], test: list[str]
) -> tasks.Task:
    """Load the model, and draw as many sequences as a run uses."""
    model = causal_lm.load(options.model)
    positions = len(model.weights.get("positions", ())) or options.length
    _check.that(
        options.length <= positions,
        f"--length must be at most {positions} for this model, got {options.length}.",
    )

    def drawn(name: str, documents: list[str], count: int) -> dict[str, np.ndarray]:
        rows = corpora.sequences(documents, model.tokenize, count, options.length)
        found = len(rows["tokens"])
        _check.that(found, f"{name} has no text of two tokens or more.")
        shortage = f"; a run could use {count}" * (found < count)
        line = f"{name}: {found} sequences from {len(documents)} documents{shortage}."
        line += f" The first begins {documents[0][:30]!r}"
        print(_text.for_terminal(line), file=sys.stderr)
        return rows

    count = options.steps * options.batch_size
    return tasks.source_weights(
        model.losses,
        model.adapters(jax.random.key(0)),
        [drawn(name, documents, count) for name, documents in texts.items()],
        drawn("The validation sample", validation, _TARGET_SEQUENCES),
        drawn("The test sample", test, _TARGET_SEQUENCES),
        evaluation_batch=max(1, _SCORED_TOKENS // options.length),
    )


def _identity(options: Any, task: tasks.Task, devices: int) -> str:
    """Name the checkpoints by the flags, the texts and the versions."""
    setting = vars(options) | {"methods": None} | store.environment(devices)
    digest = hashlib.sha256(ascii(setting).encode())
    for leaf in jax.tree.leaves(task.batch):
        digest.update(np.asarray(leaf).tobytes())
    return digest.hexdigest()[:12]


def _losses(
    before: Mapping[str, Any], results: Mapping[str, recipes.Trained]
) -> tables.Cells:
    def row(name: str, link_bytes: float, losses: Mapping[str, Any]) -> list[str]:
        scores = (losses[f"{each}_loss"] for each in ("validation", "test"))
        return [name, f"{link_bytes / 1e6:.4g}", *(f"{loss:.3f}" for loss in scores)]

    return [
        ["method", "MB per link", "validation loss", "test loss"],
        row("pretrained", 0, before),
        *(row(name, each.link_bytes, each.losses) for name, each in results.items()),
    ]


def _weights(names: list[str], results: Mapping[str, recipes.Trained]) -> tables.Cells:
    rows = [
        [name, *(f"{100 * each.weights[-1, i]:.2f}" for each in results.values())]
        for i, name in enumerate(names)
    ]
    return [["final weight, %", *results], *rows]


def _write(
    out: directory.Directory,
    names: list[str],
    results: Mapping[str, recipes.Trained],
    cells: Sequence[tables.Cells],
) -> None:
    """Write the tables, the weights over time, their figure, and the adapters."""
    out.write("sources.md", "\n\n".join(map(formats.as_markdown, cells)) + "\n")
    rows = [
        [method, step, *row]
        for method, each in results.items()
        for step, row in zip(each.steps.tolist(), each.weights.tolist(), strict=True)
    ]
    out.write("weights.csv", _text.csv_bytes([["method", "step", *names], *rows]))
    learned = [name for name, each in results.items() if np.ptp(each.weights)]
    panels = [functools.partial(_draw_losses, results)]
    panels += [functools.partial(_draw_weights, names, n, results[n]) for n in learned]
    for name, content in figures.files(figures.sheet(panels), "weights").items():
        out.write(name, content)
    for method, each in results.items():
        arrays = {
            jax.tree_util.keystr(path, simple=True, separator="/"): leaf
            for path, leaf in jax.tree.leaves_with_path(each.params)
        }
        np.savez(buffer := io.BytesIO(), **arrays)
        out.write(_adapter_file(method), buffer.getvalue())


def _draw_losses(results: Mapping[str, recipes.Trained], ax: Any) -> None:
    for (name, each), marker in zip(results.items(), "osD^", strict=False):
        point = each.link_bytes / 1e6, each.losses["test_loss"]
        ax.plot(*point, marker, color="0.2", label=name)
    ax.set(xscale="log", xlabel="MB per link", ylabel="test loss")


def _draw_weights(names: list[str], method: str, run: recipes.Trained, ax: Any) -> None:
    ax.semilogy(run.steps, run.weights, label=list(map(_text.for_figure, names)))
    ax.set(xlabel="step", ylabel="weight", title=method)
