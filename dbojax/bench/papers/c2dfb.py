"""C²DFB: hyper-representation on MNIST, and coefficient tuning on 20 Newsgroups."""

import dataclasses
import functools
import itertools
from collections.abc import Iterator, Mapping
from typing import Any

from dbojax.bench._outcomes import Comparison
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers import _c2dfb_races as races
from dbojax.bench.papers import _ratios
from dbojax.bench.papers.paper import (
    Claim,
    Difference,
    Figure,
    Paper,
    Reported,
    Size,
    Table,
    legend,
    stored_steps,
)
from dbojax.bench.report import figures
from dbojax.bench.statistics import higher

_METHODS = "c2dfb", "ma_dsbo", "mdbo"
_LEARNED = 0.2  # accuracy on 20 Newsgroups, four times that of a guess
_TARGETS = {"mnist": 0.8, "few-posts": 0.25, "newsgroups": races.TARGET}

# Of x, y and z (`linear_step`), stored for the default size. MDBO has no z.
_MNIST_STEPS = {
    "c2dfb": (0.1, 0.01, 0.01),
    # From another path of the search; `--tune` ends at a worse validation loss.
    "ma_dsbo": (3.16, 0.1, 0.00316),
    "mdbo": (0.001, 0.316),
    "frozen c2dfb": (0.0, 0.01, 0.316),
    "frozen ma_dsbo": (0.0, 0.1, 0.01),
    "frozen mdbo": (0.0, 1.0),
}
_FEW_POSTS_STEPS = {
    "c2dfb": (316.0, 100.0, 100.0),
    "ma_dsbo": (1000.0, 100.0, 10.0),
    "mdbo": (3160.0, 100.0),
    "frozen c2dfb": (0.0, 10.0, 100.0),
}

# Optional parts try our adaptive form, untuned, on other data, graphs and partitions.
_ADAPTIVE, _UNTUNED = "c2dfb_adaptive_x+ternary", (0.01, 0.3)
_CELLS = {
    f"{graph}-{partition}".replace(":", "-"): {"graph": graph, "partition": partition}
    for graph, partition in itertools.product(races.GRAPHS, races.PARTITIONS.values())
}


def _parts(size: Size) -> dict[str, Experiment]:
    seeds = 1 if size == "short" else 5
    tuned = {"methods": _METHODS, "tune": "auto", "search": ["linear_step"]}
    tuned["seed_offset"] = _ratios.NEW_SEEDS
    mnist = Experiment(
        title="MNIST",
        task="representation",
        data="mnist",
        side=14,
        samples=20_000,
        compressor="top_k:0.3",
        batch_size=32,
        steps=400,
        seeds=seeds,
        controls="each",
        step_sizes=stored_steps(_MNIST_STEPS),
        **tuned,
    )
    if size == "short":
        return {"mnist": mnist}
    posts = Experiment(task="word_coefficients", data="20newsgroups", seeds=seeds)
    few = dataclasses.replace(
        posts,
        title="20 Newsgroups, few posts and noisy words",
        samples=2000,
        features=500,
        decoys=1,
        steps=24,
        evaluations=12,
        step_sizes=stored_steps(_FEW_POSTS_STEPS),
        **tuned,
    )
    posts = dataclasses.replace(posts, title="20 Newsgroups, all words")
    if size == "default":
        brief = {"partition": "iid", "seeds": 1, "steps": 5, "evaluations": 5}
        words = _given(posts, "c2dfb_adaptive", (2.0, 0.5), "first", **brief)
        parts = {"mnist": mnist, "few-posts": few, "all-words": words}
        return parts | _variations(size) | races.PARTS
    larger = {"side": None, "samples": None, "model": "mlp:96:64", "batch_size": 64}
    words = dataclasses.replace(posts, steps=100, **tuned)
    return {  # tuned by the run
        "mnist": dataclasses.replace(mnist, steps=2000, step_sizes={}, **larger),
        "few-posts": dataclasses.replace(few, steps=100, step_sizes={}),
        "newsgroups": words,
        "all-words": words,  # the same, for `--only`
        **_variations(size),
        **races.PARTS,
    }


def _given(
    base: Experiment,
    method: str,
    sizes: tuple[float, float],
    controls: str = "none",
    **changes: Any,
) -> Experiment:
    """Return the experiment of one method with given step sizes."""
    names = [method] if controls == "none" else [method, f"frozen {method}"]
    steps = dict.fromkeys(names, sizes)
    return dataclasses.replace(
        base, methods=[method], step_sizes=steps, controls=controls, **changes
    )


def _variations(size: Size) -> dict[str, Experiment]:
    full = size == "full"
    images = Experiment(
        task="representation",
        data="mnist",
        model="mlp:96:64" if full else None,
        batch_size=64,
        steps=1000 if full else 200,
        evaluations=40 if full else 10,
        seeds=5 if full else 3,
    )
    fashion = {"title": "Fashion-MNIST", "data": "fashion_mnist"}
    shorter = {"steps": 2000} if full else {"steps": 100, "samples": 20_000}
    ends = dataclasses.replace(images, evaluations=1, **shorter)
    return {
        "fashion": _given(images, _ADAPTIVE, _UNTUNED, "first", **fashion),
        "mdbo-iid": _given(ends, "mdbo", (0.1, 0.03), partition="iid"),
    } | {name: _given(ends, _ADAPTIVE, _UNTUNED, **at) for name, at in _CELLS.items()}


def _report(results: Mapping[str, Any]) -> Iterator[Reported]:
    mnist = results["mnist"]
    posts = [results[name] for name in ("few-posts", "newsgroups") if name in results]
    yield Difference(
        "Our formulation follows the paper's abstract, with the inner rounds of BEER's "
        "code. We have compared neither its listing nor its code. Sizes and criteria "
        "are ours. C²DFB is scored at z, since its y also trains on the validation "
        "data. MDBO mixes with the weight 1 unless a row says 0.1, its paper's value."
    )
    yield Figure(
        "c2dfb",
        "Accuracy of the nodes' own models: median and range of the seeds.",
        [functools.partial(figures.draw, each) for each in (mnist, *posts)],
    )
    if races.PARTS.keys() <= results.keys():
        yield from races.report(results)
    for name, target in _TARGETS.items():
        yield from _fewer_bytes(results[name], target) if name in results else ()
    remark = (
        "The backbone is x, and the linear head is y. Gain: over the same method with "
        f"x frozen. {legend(mnist)}"
    )
    yield Table.brief(mnist, remark, "gain", "MB")
    for comparison in posts:
        yield from _newsgroups(comparison)


def _fewer_bytes(comparison: Comparison, target: float) -> Iterator[Claim]:
    ours, *baselines = map(comparison.outcome, _METHODS)
    for each in baselines:
        statement = (
            f"C²DFB needs several times fewer bytes than {each.title} "
            f"({comparison.title}; all tuned)"
        )
        yield _ratios.saves(statement, ours, each, target, races.FEWER_BYTES)


def _newsgroups(comparison: Comparison) -> Iterator[Claim | Table]:
    ours, control = map(comparison.outcome, ("c2dfb", "frozen c2dfb"))
    statement = f"Tuning x gains accuracy over frozen x ({comparison.title})"
    yield higher(statement, ours, control, by=0.01, least=_LEARNED)
    remark = "x is one regularization strength per word."
    if comparison.experiment.decoys:
        remark += " Decoys are the words of a random other post."
    yield Table.brief(comparison, remark, "MB")


PAPER = Paper(
    "c2dfb",
    "C²DFB on MNIST and 20 Newsgroups",
    "Wen, Liu, Abdelmoniem, Zhou and Xu (2024), A Communication and Computation "
    "Efficient Fully First-order Method for Decentralized Bilevel Optimization, "
    "arXiv:2410.14115",
    _parts,
    _report,
    optional=("all-words", "fashion", "mdbo-iid", *_CELLS),
    long=tuple(races.PARTS),
    full="The full size has all of MNIST with a wider network and 2000 steps, and 100 "
    "steps on all of 20 Newsgroups, with every method tuned on a ring with label skew. "
    "It lacks the paper's step sizes, its ablation and its other graphs and "
    "partitions; `--long` adds those graphs and partitions, at 5000 words.",
)
