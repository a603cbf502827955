"""C²DFB: hyper-representation on MNIST, and coefficient tuning on 20 Newsgroups."""

from __future__ import annotations

import dataclasses
import functools
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from dbojax.bench import figures, statistics
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers.paper import Claim, Figure, Paper, Size, Table
from dbojax.bench.results import Comparison, Outcome
from dbojax.bench.statistics import all_of, any_of, cheaper, higher, reaches

__all__ = ["PAPER"]

_SCORE = "test_accuracy"
_RECOMMENDED = "c2dfb_adaptive_x+ternary"
_UNTUNED = 0.01, 0.3  # the step sizes that the manual recommends as a start
_LEARNED = 0.2  # accuracy on 20 Newsgroups, four times that of a guess
_GRAPHS = "ring", "ring:2", "erdos_renyi:0.4"
_PARTITIONS = "iid", "label:0.8"

# Stored for the default size. The first method is also the control.
_MNIST_STEPS = {
    "c2dfb": (0.01, 0.1),
    "ma_dsbo": (0.0316, 0.0316),
    "mdbo": (0.001, 0.0316),
    "c2dfb_adaptive": (0.0316, 0.316),
    _RECOMMENDED: (0.0316, 0.316),
    "c2dfb_adaptive+none": (0.1, 0.316),
    "ma_dsbo_adaptive": (0.01, 0.1),
    "mdbo_adaptive": (0.0001, 0.0316),
    "adaptive+none": (0.01, 0.316),
    "frozen c2dfb": (0.0, 0.178),
}
_FEW_POSTS_STEPS = {
    "c2dfb_adaptive": (0.3, 1.0),
    "c2dfb": (1000.0, 100.0),
    "ma_dsbo": (100.0, 31.6),
    "mdbo": (3160.0, 100.0),
    "frozen c2dfb_adaptive": (0.0, 1.0),
}
_SHORT = "c2dfb", "ma_dsbo", _RECOMMENDED, "c2dfb_adaptive+none", "frozen c2dfb"
_DENSE = "ma_dsbo", "mdbo", "ma_dsbo_adaptive", "mdbo_adaptive"
_DENSE += "c2dfb_adaptive+none", "adaptive+none"


def _methods(step_sizes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of an experiment that runs the methods of these step sizes."""
    names = [name for name in step_sizes if not name.startswith("frozen")]
    return {"methods": names, "step_sizes": dict(step_sizes)}


def _with_control(name: str, sizes: tuple[float, float]) -> dict[str, Any]:
    return _methods({name: sizes, f"frozen {name}": sizes})


def _parts(size: Size) -> dict[str, Experiment]:
    seeds = {"short": 1, "default": 3, "full": 5}[size]
    images = Experiment(
        task="representation",
        data="mnist",
        model="mlp:96:64" if size == "full" else None,
        batch_size=64,
        steps={"short": 100, "default": 400, "full": 2000}[size],
        evaluations={"short": 5, "default": 10, "full": 40}[size],
        seeds=seeds,
    )
    names = _SHORT if size == "short" else _MNIST_STEPS
    mnist = dataclasses.replace(
        images,
        title="MNIST",
        compressor="top_k:0.3",
        tune=6,
        **_methods({name: _MNIST_STEPS[name] for name in names}),
    )
    if size == "short":
        return {"mnist": mnist}
    recommended = _with_control(_RECOMMENDED, _UNTUNED)
    parts: dict[str, Experiment] = {
        "mnist": mnist,
        "fashion": dataclasses.replace(
            images,
            title="Fashion-MNIST",
            data="fashion_mnist",
            steps=images.steps // 2,
            **recommended,
        ),
    }
    shorter = {} if size == "full" else {"steps": 100, "samples": 20_000}
    ends = dataclasses.replace(images, evaluations=1, controls="none", **shorter)
    mdbo = _methods({"mdbo": (0.1, 0.03)})
    parts["mdbo-iid"] = dataclasses.replace(ends, partition="iid", **mdbo)
    for graph, partition in itertools.product(_GRAPHS, _PARTITIONS):
        where = {"graph": graph, "partition": partition}
        untuned = _methods({_RECOMMENDED: _UNTUNED})
        parts[_cell(**where)] = dataclasses.replace(ends, **where, **untuned)
    posts = Experiment(task="word_coefficients", data="20newsgroups", seeds=seeds)
    parts["few-posts"] = dataclasses.replace(
        posts,
        title="20 Newsgroups, few posts and noisy words",
        samples=2000,
        features=500,
        decoys=1,
        steps=100 if size == "full" else 24,
        evaluations=12,
        tune=4,
        **_methods(_FEW_POSTS_STEPS),
    )
    parts["all-words"] = dataclasses.replace(
        posts,
        title="20 Newsgroups, all words",
        partition="iid",
        seeds=1,
        steps=5,
        evaluations=5,
        **_with_control("c2dfb_adaptive", (2.0, 0.5)),
    )
    if size == "full":  # tuned by the run
        parts["all-words"] = dataclasses.replace(
            posts,
            title="20 Newsgroups, all words",
            methods=("c2dfb", "c2dfb_adaptive", "ma_dsbo", "mdbo"),
            steps=100,
            tune=12,
        )
    return parts


def _cell(graph: str, partition: str) -> str:
    return f"{graph}-{partition}".replace(":", "-")


def _report(results: Mapping[str, Any]) -> Iterator[Claim | Table | Figure]:
    mnist = results["mnist"]
    yield Figure(
        "c2dfb",
        "Test accuracy of the nodes' own models on MNIST, on a ring of 10 nodes with "
        "heterogeneous data: medians, with bands from the worst to the best seed.",
        [
            functools.partial(_draw, mnist, title, names)
            for title, names in {
                "Constant step sizes": ("c2dfb", "ma_dsbo", "mdbo", "frozen c2dfb"),
                "C²DFB, adaptive steps": [n for n in _MNIST_STEPS if "fb_ad" in n],
                "Second-order methods, adaptive steps": [
                    n for n in _MNIST_STEPS if "adaptive" in n and "c2dfb" not in n
                ],
            }.items()
            if any(outcome.name in names for outcome in mnist.outcomes)
        ],
    )
    yield _fewer_bytes(mnist, 0.8, "x is sent uncompressed, and is most of the bytes.")
    yield from _adaptive_steps(mnist)
    remark = (
        "The backbone is x, and the linear head is y. The method adaptive is SOBA with "
        "gradient tracking and the same kind of step rule."
    )
    if "mdbo-iid" not in results:
        yield Table.of(mnist, remark)
        return
    iid = results["mdbo-iid"]
    remark += (
        " MDBO inverts each node's own Hessian, which assumes IID data; with those it "
        f"reaches {_accuracy(iid)} in {iid.experiment.steps} steps."
    )
    yield Table.of(mnist, remark)
    yield from _robustness(results)
    yield from _newsgroups(results["few-posts"], results["all-words"])


def _draw(comparison: Comparison, title: str, names: Sequence[str], ax: Any) -> None:
    outcomes = [outcome for outcome in comparison.outcomes if outcome.name in names]
    figures.draw(dataclasses.replace(comparison, outcomes=outcomes), ax)
    ax.set(title=title, ylim=(10, 100))


def _accuracy(comparison: Comparison) -> str:
    return statistics.shown(statistics.final(comparison.outcomes[0], _SCORE), _SCORE)


def _savings(
    comparison: Comparison, name: str, rivals: Sequence[str], **criterion: Any
) -> list[Claim]:
    ours = comparison.outcome(name)
    return [
        cheaper("", ours, o, **criterion)
        for o in comparison.outcomes
        if o.name in rivals
    ]


def _fewer_bytes(comparison: Comparison, target: float, cause: str) -> Claim:
    return all_of(
        "C²DFB needs several times fewer bytes than MA-DSBO and MDBO "
        f"({comparison.title})",
        _savings(comparison, "c2dfb", ("ma_dsbo", "mdbo"), target=target, factor=2),
        cause,
    )


def _adaptive_steps(mnist: Comparison) -> Iterator[Claim]:
    yield any_of(
        "Ours: with adaptive steps, the nodes of C²DFB reach 95 % (MNIST)",
        (reaches("", o, target=0.95) for o in mnist.outcomes if "c2dfb_ad" in o.name),
    )
    yield all_of(
        "Ours: with x compressed too, it needs a fifth of the bytes of any "
        "uncompressed method (MNIST)",
        _savings(mnist, _RECOMMENDED, _DENSE, target=0.93, factor=5),
    )


def _robustness(results: Mapping[str, Any]) -> Iterator[Claim | Table]:
    cells = {(g, p): results[_cell(g, p)] for g in _GRAPHS for p in _PARTITIONS}
    fashion = results["fashion"]
    ours = fashion.outcome(_RECOMMENDED)
    yield all_of(
        "Ours: those options need no tuning for other graphs and partitions",
        (
            reaches("", _titled(cell, ", ".join(where)), target=0.85, every_seed=True)
            for where, cell in cells.items()
        ),
    )
    statement = "Ours: they work unchanged on Fashion-MNIST"
    yield reaches(statement, ours, target=0.8, every_seed=True)
    rows = [[*where, _accuracy(cell)] for where, cell in cells.items()]
    yield Table(
        "Other graphs and partitions",
        f"{ours.title} on MNIST with the step sizes {_UNTUNED}, in runs of "
        f"{cells['ring', 'iid'].experiment.steps} steps. The default size uses 20,000 "
        "images.",
        [["graph", "partition", "test accuracy"], *rows],
    )
    yield Table.of(fashion, "The step sizes were not tuned on this data set.")


def _titled(comparison: Comparison, title: str) -> Outcome:
    return dataclasses.replace(comparison.outcomes[0], title=title)


def _newsgroups(
    few: Comparison, all_words: Comparison
) -> Iterator[Claim | Table | Figure]:
    published = map(few.outcome, ("c2dfb", "ma_dsbo", "mdbo"))
    weakest = min(statistics.final(each, _SCORE).mean() for each in published)
    target = max(_LEARNED, round(0.95 * weakest, 2))
    yield _fewer_bytes(few, target, "MDBO has no inner rounds to pay for.")
    for comparison in (all_words, few):
        ours, *_, control = comparison.outcomes
        statement = f"Tuning x gains accuracy over frozen x ({comparison.title})"
        yield higher(statement, ours, control, by=0.01, least=_LEARNED)._replace(
            cause="The regularization is weak, so the run's length limits the fit."
        )
    yield Figure(
        "c2dfb_newsgroups",
        "Test accuracy of the nodes' own models on 20 Newsgroups.",
        [functools.partial(figures.draw, each) for each in (all_words, few)],
    )
    yield Table.of(
        all_words,
        "x is one regularization strength per word; the tf-idf rows stay sparse. At "
        "the default size the step sizes were set without a search.",
    )
    yield Table.of(
        few,
        "Each post also gets the words of a random other post, as features of their "
        "own. Half of the examples are validation data.",
    )


PAPER = Paper(
    "c2dfb",
    "C²DFB on MNIST and 20 Newsgroups",
    "Wen, Liu, Abdelmoniem, Zhou and Xu (2024), A Communication and Computation "
    "Efficient Fully First-order Method for Decentralized Bilevel Optimization, "
    "arXiv:2410.14115. Methods, sizes and criteria are our formulation; no number is "
    "taken from the paper",
    _parts,
    _report,
)
