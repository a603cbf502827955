"""(FG)²U: token weights, data condensation, and coefficients of PDEs."""

import dataclasses
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from dbojax.bench import statistics
from dbojax.bench._outcomes import Comparison, in_cpu_time
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers.fg2u import _estimators, _measurements
from dbojax.bench.papers.paper import (
    Claim,
    Difference,
    Figure,
    Measurement,
    Paper,
    Reported,
    Size,
    Table,
    over_seeds,
)
from dbojax.bench.report import figures
from dbojax.bench.statistics import all_of, higher, reaches

__all__ = ["PAPER"]

_ERROR = "coefficient_error"
_SHORT_UNROLL = 6  # what reverse mode could afford in the paper
_LONGER = 16  # steps of the Hessian-free estimator in about the time of one of (FG)²U
_LOWEST = 2e-4  # coefficient, so that no difference quotient meets a negative one

# Rates of Adam, stored for the default size.
_RATES = {
    "token_weights": {"fg2u": 0.0316, "nested": 0.0316},
    "short_unroll": {"unrolled": 0.0316},
    "condensation": {
        "fg2u": 0.01,
        "truncated": 0.1,
        "hessian_free": 0.1,
        "nested": 0.1,
    },
    "condensation_time": {"hessian_free": 0.0316},
}


class _Equation(NamedTuple):
    """What the paper states for an equation."""

    label: str
    highest: float  # coefficient
    rate: float  # of Adam
    error: tuple[float, float]  # of the coefficient in percent: mean and deviation


_EQUATIONS = {
    "burgers": _Equation("Burgers", 10, 1e-2, (0.97, 0.45)),
    "allen_cahn": _Equation("Allen-Cahn", 0.1, 1e-2, (2.34, 0.64)),
    "kdv": _Equation("KdV", 0.01, 1e-3, (0.72, 0.57)),
}


def _adam(
    size: Size, rates: tuple[float, ...], seeds: int = 5, **fields: Any
) -> Experiment:
    """Return an experiment on one node whose rate decays, with the best of `rates`."""
    rates = rates[-1:] if size == "short" else rates
    keywords = fields.pop("keywords") | ({} if rates[1:] else {"upper_step": rates[0]})
    return Experiment(
        nodes=1,
        schedule="linear",
        seeds=1 if size == "short" else seeds,
        keywords=keywords,
        grid={"upper_step": rates} if rates[1:] else {},
        tune=len(rates) if rates[1:] else None,
        evaluations=fields.pop("evaluations", 4),
        **fields,
    )


def _parts(size: Size) -> dict[str, Experiment | Measurement]:
    full = size == "full"
    # In full, the paper's unroll and directions. Its model is GPT-2, and ours is not.
    width, depth, directions = (384, 48, 12) if full else (32, 24, 8)
    tokens = _adam(
        size,
        (0.003, 0.01, 0.03) if full else (0.01, 0.03, 0.1),
        title="Token weights for online adaptation",
        task=f"token_weights:width={width}:documents={depth}",
        methods=("fg2u", "nested"),
        keywords={"inner_steps": depth, "directions": directions, "lower_step": 0.01},
        batch_size=1,
        steps={"short": 40, "default": 120, "full": 2000}[size],
    )
    depths = [6, 96] if size == "short" else [6, 48, 384]
    memory = {"width": width, "directions": directions, "depths": depths}
    # The paper has 512 directions for the 7840 entries of x, and we 32 for 490.
    depth, directions, rate = (100, 512, 0.01) if full else (30, 32, 0.5)
    inner = {"inner_steps": depth, "lower_step": rate, "lowest": 0, "highest": 1}
    images = _adam(
        size,
        (0.01,) if full else (0.01, 0.03, 0.1),
        title="Data condensation",
        task=f"distillation:scoring_steps={10 * depth}:scoring_rate={rate}",
        data="mnist",
        side=None if full else 7,
        model="cnn:128:128:128" if full else "mlp:16",
        partition="iid",
        methods=("fg2u", "truncated", "hessian_free", "nested"),
        keywords=inner | {"directions": directions, "chunk": 32},
        batch_size=256,
        steps={"short": 200, "default": 4000, "full": 10_000}[size],
        evaluations=1,
        jobs=1,  # a claim compares seconds
    )
    parts: dict[str, Experiment | Measurement] = {
        "token_weights": tokens,
        "short_unroll": dataclasses.replace(
            tokens,
            title="Token weights from a short unroll",
            task=f"{tokens.task}:unroll={_SHORT_UNROLL}",
            methods=("unrolled",),
            keywords=_without(tokens.keywords) | {"inner_steps": _SHORT_UNROLL},
        ),
        "memory": Measurement(_measurements.memory, memory),
        "condensation": images,
        "condensation_time": dataclasses.replace(
            images,
            title="Data condensation with more steps",
            methods=("hessian_free",),
            keywords=_without(images.keywords),
            steps=_LONGER * images.steps,
        ),
    }
    for name, rates in _RATES.items() if size == "default" else ():
        parts[name] = _stored(parts[name], rates)
    for name in ["allen_cahn"] if size == "short" else _EQUATIONS:
        label, highest, rate, _ = _EQUATIONS[name]
        bounds = {"lowest": _LOWEST, "highest": highest}
        parts[name] = equation = _adam(
            size,
            (rate,),
            seeds=6,  # twice each of its three starts
            title=label,
            task=f"pde:equation={name}",
            methods=("fg2u_zo",),
            keywords=bounds
            | {"directions": 1, "chunk": 1, "lower_step": 0, "step": 1e-4},
            steps=5000 if full else 300,
        )
        arguments = bounds | {"equation": name, "seeds": equation.seeds}
        parts[f"{name}_newton"] = Measurement(_measurements.gauss_newton, arguments)
    return parts if size == "short" else parts | _estimators.PARTS


def _stored(part: Any, rates: Mapping[str, float]) -> Experiment:
    """Replace the grid by rates from a search. The inner rate belongs to the task."""
    keywords = dict(part.keywords)
    inner = keywords.pop("lower_step")
    return dataclasses.replace(
        part,
        keywords=keywords,
        grid={"lower_step": [inner]},
        tune=5 if part.data == "mnist" else 4,
        step_sizes={name: (rate, inner) for name, rate in rates.items()},
    )


def _without(keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keywords that an estimator without random directions has."""
    return {k: v for k, v in keywords.items() if k not in ("directions", "chunk")}


def _report(results: Mapping[str, Any]) -> Iterator[Reported]:
    yield Difference(
        "The paper adapts GPT-2 to real texts; our small language model reads "
        "generated biographies. Condensation has the authors' solvers, and the paper's "
        "directions per entry of x, 512 for 7840. The paper has a convolutional "
        "network, 28 × 28 pixels, 100 inner and 10 000 outer steps. Its PDE runs take "
        "5000 steps, from starts in wider intervals."
    )
    yield Figure(
        "fg2u",
        "Token weights, the memory of their hypergradient, and condensed images.",
        [
            partial(figures.draw, results["token_weights"], cost="step"),
            partial(_draw_memory, results["memory"]),
            partial(_draw_images, results["condensation"]),
        ],
    )
    yield _memory(results["memory"])
    yield from _tokens(results["token_weights"], results["short_unroll"])
    yield from _condensation(results["condensation"], results["condensation_time"])
    if "phases" in results:
        yield from _estimators.report(results)
    yield from _equations(results)


def _memory(used: Mapping[str, Any]) -> Claim:
    rows, (first, *_, last) = used["rows"], used["depths"]
    ours, reverse = rows[_measurements.FG2U], rows[_measurements.REVERSE]
    return Claim(
        "The memory of (FG)²U does not grow with the unroll",
        # A compiler that reports no growth for reverse mode reports nothing.
        max(ours) <= 1.01 * ours[0] if reverse[-1] > reverse[0] > 0 else None,
        f"{ours[0]:.2f} MiB at T = {first} and {ours[-1]:.2f} at T = {last}; reverse "
        f"mode takes {reverse[0]:.2f} and {reverse[-1]:.2f}. Required: within 1 %.",
    )


def _tokens(long: Comparison, short: Comparison) -> Iterator[Claim | Table]:
    ours, exact = long.outcomes
    statement = "Token weights from (FG)²U beat uniform ones on unseen texts"
    uniform = statistics.at_start(ours, "uniform weights")
    yield higher(statement, ours, uniform, every_seed=True, least=0.4)
    statement = "A long unroll with (FG)²U beats a short one with reverse mode"
    claim = higher(statement, ours, short.outcomes[0], every_seed=True, least=0.4)
    yield claim._replace(cause=f"Exact gradients reach {statistics.scored(exact)}.")
    remark = (
        "The model takes a gradient step on each biography, and then answers cloze "
        f"questions; x weights the tokens. {over_seeds(long)}"
    )
    yield _with_row(Table.brief(long, remark), short, f"{_SHORT_UNROLL} inner steps")


def _with_row(table: Table, other: Comparison, change: str) -> Table:
    """Add the row of an experiment that differs in one respect."""
    header, (title, *cells) = Table.brief(other).cells
    row = dict(zip(header, [f"{title}, {change}", *cells], strict=True))
    names = list(dict.fromkeys([*table.cells[0], *header]))
    old = [[*each, *[""] * (len(names) - len(each))] for each in table.cells[1:]]
    return table._replace(cells=[names, *old, [row.get(name, "") for name in names]])


def _condensation(images: Comparison, longer: Comparison) -> Iterator[Claim | Table]:
    ours, truncated, free, exact = images.outcomes
    cause = f"Exact gradients reach {statistics.scored(exact)}."
    for each in truncated, free:
        statement = (
            f"Condensation: (FG)²U beats {each.title} hypergradients at equal steps"
        )
        yield higher(statement, ours, each, least=0.5)._replace(cause=cause)
    [rival] = longer.outcomes
    statement = "Condensation: (FG)²U beats Hessian-free hypergradients at equal time"
    claim = higher(statement, ours, rival, least=0.5)
    timed = in_cpu_time(ours), in_cpu_time(rival)
    yield statistics.at_equal(claim._replace(cause=cause), *timed, "seconds")
    real = statistics.scored(ours, "real_accuracy")
    remark = (
        "x is one image for each class. The score is that of 5 new networks that train "
        f"10 times as long; real images reach {real}."
    )
    steps = f"{longer.experiment.steps} steps"
    yield _with_row(Table.brief(images, remark), longer, steps)


def _equations(results: Mapping[str, Any]) -> Iterator[Claim | Table]:
    cells = [["equation", "(FG)²U-ZO", "published", "Gauss-Newton"]]
    claims, steps = [], 0
    for name, (label, _, _, error) in _EQUATIONS.items():
        if name in results:
            [ours], steps = results[name].outcomes, results[name].experiment.steps
            claim = reaches(label, ours, _ERROR, target=sum(error))
            errors = statistics.spread(statistics.final(ours, _ERROR))
            claims.append(statistics.reworded(claim, f"{errors} %.", [ours], _ERROR))
            newton = statistics.number(max(results[f"{name}_newton"]))
            cells.append([label, errors, "{} ± {}".format(*error), newton])
    claim = all_of(
        "(FG)²U finds the coefficient of a PDE through a numerical solver",
        claims,
        f"This run has {steps} steps, and the paper 5000.",
    )
    required = "Required: the published mean error plus one deviation."
    yield claim._replace(evidence=f"{claim.evidence} {required}")
    yield Table(
        "Coefficients of partial differential equations",
        f"Error in percent after {steps} steps of Adam at the published rates. "
        f"Gauss-Newton takes {_measurements.NEWTON_STEPS} steps, and needs a "
        "differentiable solver; its column has the worst start.",
        cells,
    )


def _draw_memory(used: Mapping[str, Any], ax: Any) -> None:
    for name, mebibytes in used["rows"].items():
        ax.loglog(used["depths"], mebibytes, "o-", label=name)
    ax.set(title="Memory", xlabel="unrolled steps T", ylabel="temporary buffers (MiB)")


def _draw_images(comparison: Comparison, ax: Any) -> None:
    """Draw five images of the first seed, one row for each estimator."""
    outcomes, side = comparison.outcomes, comparison.experiment.side or 28
    rows = (np.reshape(o.curves[0]["examples"][-1], (-1, side, side)) for o in outcomes)
    ax.imshow(
        np.vstack([np.hstack(list(row[:5])) for row in rows]), "gray", vmin=0, vmax=1
    )
    middles = side * (np.arange(len(outcomes)) + 0.5)
    ax.set_yticks(middles, [each.title.partition(",")[0] for each in outcomes])
    ax.set(title="Condensed MNIST", xticks=[])


PAPER = Paper(
    "fg2u",
    "(FG)²U on token weights, MNIST and PDEs",
    "Shen et al., Memory-Efficient Gradient Unrolling for Large-Scale Bi-level "
    "Optimization, arXiv:2406.14095",
    _parts,
    _report,
    full="The full size has the paper's unrolls and directions, its convolutional "
    "network and 10 000 steps in condensation, and its 5000 steps on the PDEs. The "
    "experiments on accuracy, phases and devices keep their size. It lacks GPT-2 and "
    "real texts, CIFAR, more than one image per class, and the PDEs' wider starts.",
)
