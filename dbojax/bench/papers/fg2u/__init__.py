"""(FG)²U: token weights, data condensation, and coefficients of PDEs."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from dbojax.bench import figures, statistics
from dbojax.bench.experiment import Experiment
from dbojax.bench.papers.fg2u import _measurements
from dbojax.bench.papers.paper import Claim, Figure, Measurement, Paper, Size, Table
from dbojax.bench.results import Comparison
from dbojax.bench.statistics import all_of, higher, reaches

__all__ = ["PAPER"]

_SCORE, _ERROR = "test_accuracy", "coefficient_error"
_SHORT_UNROLL = 6  # what reverse mode could afford in the paper
_LONGER = 12  # steps of the Hessian-free estimator in about the time of one of (FG)²U
_LOWEST = 2e-4  # coefficient, so that no difference quotient meets a negative one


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


def _adam(size: Size, rates: tuple[float, ...], **fields: Any) -> Experiment:
    """Return an experiment on one node whose rate decays, with the best of `rates`."""
    rates = rates[-1:] if size == "short" else rates
    keywords = fields.pop("keywords") | ({} if rates[1:] else {"upper_step": rates[0]})
    return Experiment(
        nodes=1,
        schedule="linear",
        seeds=1 if size == "short" else 3,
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
    depth, directions, rate = (100, 512, 0.01) if full else (30, 32, 0.2)
    inner = {"inner_steps": depth, "lower_step": rate, "lowest": 0, "highest": 1}
    images = _adam(
        size,
        (0.01,) if full else (0.01, 0.03, 0.1),
        title="Data condensation",
        task=f"distillation:scoring_steps={10 * depth}:scoring_rate={rate}",
        data="mnist",
        side=None if full else 14,
        model="cnn:128:128:128" if full else "mlp:16",
        partition="iid",
        methods=("fg2u", "truncated", "hessian_free", "nested"),
        keywords=inner | {"directions": directions, "chunk": 32},
        batch_size=256,
        steps={"short": 100, "default": 400, "full": 10_000}[size],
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
    for name in ["allen_cahn"] if size == "short" else _EQUATIONS:
        label, highest, rate, _ = _EQUATIONS[name]
        bounds = {"lowest": _LOWEST, "highest": highest}
        parts[name] = equation = _adam(
            size,
            (rate,),
            title=label,
            task=f"pde:equation={name}",
            methods=("fg2u_zo",),
            keywords=bounds | {"directions": 1, "chunk": 1, "lower_step": 0},
            steps=5000 if full else 300,
        )
        arguments = bounds | {"equation": name, "seeds": equation.seeds}
        parts[f"{name}_newton"] = Measurement(_measurements.gauss_newton, arguments)
    return parts


def _without(keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keywords that an estimator without random directions has."""
    return {k: v for k, v in keywords.items() if k not in ("directions", "chunk")}


def _report(results: Mapping[str, Any]) -> Iterator[Claim | Table | Figure]:
    yield Figure(
        "fg2u",
        "Accuracy with learned token weights, memory of their hypergradient, and "
        "condensed images.",
        [
            partial(figures.draw, results["token_weights"], cost="step"),
            partial(_draw_memory, results["memory"]),
            partial(_draw_images, results["condensation"]),
        ],
    )
    yield from _memory(results["memory"])
    yield from _tokens(results["token_weights"], results["short_unroll"])
    yield from _condensation(results["condensation"], results["condensation_time"])
    yield from _equations(results)


def _memory(used: Mapping[str, Any]) -> Iterator[Claim | Table]:
    rows, (first, *_, last) = used["rows"], used["depths"]
    ours, reverse = rows[_measurements.FG2U], rows[_measurements.REVERSE]
    yield Claim(
        "The memory of (FG)²U does not grow with the unroll",
        # A compiler that reports no growth for reverse mode reports nothing.
        max(ours) <= 1.01 * ours[0] if reverse[-1] > reverse[0] > 0 else None,
        f"{ours[0]:.2f} MiB at T = {first} and {ours[-1]:.2f} at T = {last}; reverse "
        f"mode takes {reverse[0]:.2f} and {reverse[-1]:.2f}. Required: within 1 %.",
    )
    yield Table(
        "Memory over the unroll length",
        "MiB of temporary buffers in the compiled hypergradient of the token weights, "
        f"with {used['directions']} directions and 48 questions for every T.",
        [
            ["estimator", *(f"T = {depth}" for depth in used["depths"])],
            *([name, *(f"{m:.2f}" for m in row)] for name, row in rows.items()),
        ],
    )


def _tokens(long: Comparison, short: Comparison) -> Iterator[Claim | Table]:
    ours, exact = long.outcomes
    statement = "Token weights from (FG)²U beat uniform ones on unseen texts"
    uniform = statistics.at_start(ours, "uniform weights")
    yield higher(statement, ours, uniform, every_seed=True, least=0.4)
    statement = "A long unroll with (FG)²U beats a short one with reverse mode"
    claim = higher(statement, ours, short.outcomes[0], every_seed=True, least=0.4)
    reached = statistics.shown(statistics.final(exact, _SCORE), _SCORE)
    yield claim._replace(cause=f"Exact gradients of the long unroll reach {reached}.")
    unread = statistics.shown(statistics.final(ours, "unread_accuracy"), _SCORE)
    yield Table.of(
        long,
        "A small language model reads generated biographies, with one gradient step "
        "for each, and then answers two cloze questions about each; without reading it "
        f"gets {unread} right. x weights the tokens, and 2 of a document's 30 are "
        "answers. All weights get the best of 11 inner step sizes on validation "
        "streams.",
    )
    yield Table.of(short, "The scores are those of the long streams.")


def _condensation(images: Comparison, longer: Comparison) -> Iterator[Claim | Table]:
    ours, truncated, free, exact = images.outcomes
    reached = statistics.shown(statistics.final(exact, _SCORE), _SCORE)
    cause = f"(FG)²U has too few directions; exact gradients reach {reached}."
    yield all_of(
        "Condensation: (FG)²U beats biased hypergradients at equal steps",
        (higher("", ours, rival, least=0.5) for rival in (truncated, free)),
        cause,
    )
    [rival] = longer.outcomes
    statement = "Condensation: (FG)²U beats biased hypergradients at equal time"
    claim = higher(statement, ours, rival, least=0.5)
    yield statistics.at_equal(claim._replace(cause=cause), ours, rival, "seconds")
    real = statistics.shown(statistics.final(ours, "real_accuracy"), _SCORE)
    yield Table.of(
        images,
        "x is one image for each class. Each step trains a new network on them, and "
        "the score is that of 5 new networks that train 10 times as long. Random real "
        f"images reach {real}.",
    )
    yield Table.of(longer)


def _equations(results: Mapping[str, Any]) -> Iterator[Claim | Table]:
    cells = [["equation", "(FG)²U-ZO", "worst start", "published", "Gauss-Newton"]]
    claims, steps = [], 0
    for name, (label, _, _, error) in _EQUATIONS.items():
        if name in results:
            [ours], steps = results[name].outcomes, results[name].experiment.steps
            claims.append(reaches(label, ours, _ERROR, target=sum(error)))
            errors, newton = statistics.final(ours, _ERROR), results[f"{name}_newton"]
            worst = statistics.number(statistics.worst(ours, _ERROR))
            row = statistics.spread(errors), worst, "{} ± {}".format(*error)
            cells.append([label, *row, statistics.spread(newton)])
    yield all_of(
        "(FG)²U finds the coefficient of a PDE through a numerical solver",
        claims,
        f"This run has {steps} steps, and the paper 5000.",
    )
    yield Table(
        "Coefficients of partial differential equations",
        "Relative error of the coefficient in percent; the claim requires the "
        "published mean plus one deviation. The 64 observations come from a grid twice "
        f"as fine as the spectral solver's. (FG)²U-ZO takes {steps} steps of Adam at "
        "the published rates, each with a difference quotient of two solves. The paper "
        "takes 5000 steps, from starts in wider intervals. Gauss-Newton takes "
        f"{_measurements.NEWTON_STEPS} steps, and needs a differentiable solver.",
        cells,
    )


def _draw_memory(used: Mapping[str, Any], ax: Any) -> None:
    for name, mebibytes in used["rows"].items():
        ax.loglog(used["depths"], mebibytes, "o-", label=name)
    ax.set(title="Memory", xlabel="unrolled steps T", ylabel="temporary buffers (MiB)")


def _draw_images(comparison: Comparison, ax: Any) -> None:
    """Draw the images of the first seed, one row for each estimator."""
    outcomes, side = comparison.outcomes, comparison.experiment.side or 28
    rows = (np.reshape(o.curves[0]["examples"][-1], (-1, side, side)) for o in outcomes)
    ax.imshow(np.vstack([np.hstack(list(row)) for row in rows]), "gray", vmin=0, vmax=1)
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
)
