"""Count how often the "+" forms end above their start on generated least squares.

    python -m benchmarks.problems.generated [--seeds 1 2 ...] [--rows ...] [--save]

A seed draws 32 problems of many scales, conditions and rates, which share one program.
A run's score is the gap to the optimum that it leaves, over the gap at its start. Try a
change of the rule on seed 0, and judge it on the others. A pass takes 5 CPU minutes.
"""

import argparse
import functools
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from benchmarks.common.report import ROOT, header, insert, table

PAGE = ROOT / "benchmarks" / "results" / "problems.md"
DRAWS, DX, DY, EXAMPLES = 32, 8, 16, 160
ABOVE, SOLVED = 1.05, 0.1  # in initial gaps


class Row(NamedTuple):
    """A way to run the problems."""

    steps: int
    options: dict[str, Any]
    # With `lower_step`, λ for an f and a g of one scale. The gap is then that of the
    # penalized F, so that the bias of the penalty does not count.
    penalty: float = np.inf
    is_told: bool = True  # whether the method gets that penalty
    nodes: int = 4
    batch: int | None = None
    offset: float = 0.0  # of the start and the optimum of x


RING = {"graph": dbo.topology.ring(4)}
MAIN = {
    "server": Row(300, {}),
    "4 of 40 small clients": Row(300, {"participants": 4}, nodes=40, batch=2),
    "server, lower_step": Row(1000, {"tie": 0.05}, penalty=2.0),
    "ring": Row(100, RING),
    "ring, lower_step": Row(1000, RING | {"tie": 0.02}, penalty=1.0),
    "local steps": Row(60, {"local_steps": 5}),
}
FURTHER = {
    "server, x starts at 1": Row(300, {}, offset=1.0),
    "server, default penalty": Row(1000, {}, penalty=0.5, is_told=False),
    "ring, default penalty": Row(1000, RING, penalty=0.5, is_told=False),
    "local steps, default penalty": Row(200, {"local_steps": 5}, 0.5, is_told=False),
}
ROWS = MAIN | FURTHER


class Draw(NamedTuple):
    """A problem with y*(x) = y*(0) + mix x, and the optimizer of its y."""

    data: dbo.Batch
    mix: Any
    target: Any  # toward which f pulls x with the weight `direct`
    direct: Any
    constant: Any  # of f
    scales: tuple[Any, Any]  # factors of f and g
    y: Any  # at the start
    rate: Any  # of Adam
    eps: Any  # a huge one turns Adam into SGD with momentum


def _between(rng: np.random.Generator, low: float, high: float) -> float:
    return low * (high / low) ** rng.random()


def _rotation(rng: np.random.Generator) -> np.ndarray:
    return np.linalg.qr(rng.normal(size=(DY, DY)))[0]


def _level(
    rng: np.random.Generator,
    nodes: int,
    unlike: float,
    size: float,
    condition: float,
    center: np.ndarray,
) -> tuple[tuple, np.ndarray, np.ndarray]:
    """Return the nodes' examples, their pooled Hessian of norm 1, and the minimizer."""
    inputs = rng.normal(size=(nodes, EXAMPLES // nodes, DY))
    inputs *= np.exp(0.5 * unlike * rng.normal(size=(nodes, 1, DY)))
    inputs = inputs * condition ** np.linspace(0, -0.5, DY) @ _rotation(rng)
    inputs /= np.linalg.norm(inputs.reshape(-1, DY), 2) / EXAMPLES**0.5
    # The noise shrinks with x*, so that no draw starts near its noise floor.
    noise = unlike * rng.normal(size=(nodes, 1, DY))
    noise = 0.5 * size * (noise + 0.3 * rng.normal(size=inputs.shape))
    targets, pooled = np.sum(inputs * (center + noise), -1), inputs.reshape(-1, DY)
    best = np.linalg.lstsq(pooled, targets.ravel(), rcond=None)[0]
    return (inputs, targets), pooled.T @ pooled / EXAMPLES, best


def draw(rng: np.random.Generator, row: Row) -> tuple[Draw, Callable]:
    """Return a problem, and the function that scores an x."""
    between = functools.partial(_between, rng)
    condition, unlike, size = between(1, 1000), rng.random(), between(0.03, 10)
    of_f, of_g, slow = between(0.01, 100), between(0.01, 100), between(1, 30)
    direct, is_adam = (rng.random() < 0.5) * between(1e-3, 0.1), rng.random() < 0.7
    mix, target = _rotation(rng)[:, :DX], size * rng.normal(size=DX)
    level = functools.partial(_level, rng, row.nodes, unlike, size)
    lower, h, first_y = level(condition, 0.5 * size * rng.normal(size=DY))
    upper, p, wanted = level(between(1, 10), first_y + mix @ target)

    # F(x) is |y*(x) - wanted|² in this metric + direct |x - target|², up to a factor.
    metric = np.linalg.inv(np.linalg.inv(p) + np.linalg.inv(h) / row.penalty)
    hessian = mix.T @ metric @ mix + direct * np.eye(DX)
    best = np.linalg.solve(
        hessian, mix.T @ metric @ (wanted - first_y) + direct * target
    )
    gap = best @ hessian @ best
    constant = gap * rng.choice([0, 0, -1, 1]) * between(0.1, 100)
    y = first_y * (rng.random() < 0.3)
    eps = (1e-8 if is_adam else 1e4) * of_g * size
    rate = (0.05 * size if is_adam else 0.3 * eps / of_g) / slow
    data = dbo.Batch(upper, lower)
    drawn = Draw(data, mix, target, direct, constant, (of_f, of_g), y, rate, eps)
    return drawn, lambda x: (x - best) @ hessian @ (x - best) / gap


def _method(row: Row, p: Draw) -> dbo.Algorithm:
    def loss(y, batch):
        return jnp.mean((batch[0] @ y - batch[1]) ** 2) / 2

    def upper(x, y, batch):
        direct = p.direct * jnp.sum((x - row.offset - p.target) ** 2) / 2
        return p.scales[0] * (loss(y, batch) + direct + p.constant)

    def lower(x, y, batch):
        return p.scales[1] * loss(y - p.mix @ (x - row.offset), batch)

    options, forms = dict(row.options), dbo.algorithms
    if row.penalty < np.inf:
        options["lower_step"] = optax.adam(p.rate, eps=p.eps)
        if row.is_told:
            options["penalty"] = row.penalty * p.scales[0] / p.scales[1]
    build = forms.c2dfb_plus if "graph" in options else forms.ef_soba_plus
    return build(dbo.Problem(upper, lower), row.steps, **options)


def solve(row: Row, key: jax.Array, p: Draw) -> tuple[jax.Array, dict[str, Any]]:
    """Return the last x without its offset, and the columns of the history."""
    method = _method(row, p)

    def step(state, keys):
        data = p.data
        if row.batch:
            chosen = jax.random.randint(keys[1], (row.batch,), 0, EXAMPLES // row.nodes)
            data = jax.tree.map(lambda a: a[:, chosen], data)
        state, metrics = method.step(keys[0], state, data)
        names = "upper", "hyperobjective", "hypergrad_norm"
        columns = {f"progress_{n}": a for n, a in metrics.progress._asdict().items()}
        return state, columns | {name: getattr(metrics, name) for name in names}

    state = method.init(*dbo.replicate((jnp.zeros(DX) + row.offset, p.y), row.nodes))
    state, columns = jax.lax.scan(step, state, jax.random.split(key, (row.steps, 2)))
    return method.solution(state)[0].mean(0) - row.offset, columns


def runs(row: Row, seeds: Iterable[int]) -> tuple[np.ndarray, np.ndarray]:
    """Return the score of each run, and whether `problems()` speaks about it."""
    solve_all, left, said = jax.jit(jax.vmap(functools.partial(solve, row))), [], []
    for seed in seeds:
        rngs = np.random.default_rng(seed).spawn(DRAWS)
        draws, scores = zip(*(draw(rng, row) for rng in rngs), strict=True)
        keys = jax.random.split(jax.random.key(seed), DRAWS)
        stacked = jax.tree.map(lambda *a: np.float32(a), *draws)
        xs, columns = jax.device_get(solve_all(keys, stacked))
        for i, score in enumerate(scores):
            left.append(score(np.float64(xs[i])))
            history = dbo.History({name: a[i] for name, a in columns.items()})
            said.append(bool(history.problems()))
    return np.where(np.isnan(left), np.inf, left), np.array(said)


def _cells(name: str, left: np.ndarray, said: np.ndarray) -> dict[str, Any]:
    above, solved = left > ABOVE, left < SOLVED
    return {
        "setting": name,
        "runs": len(left),
        "above their start (warned)": f"{above.sum()} ({said[above].sum()})",
        "the worst, in gaps": f"{left.max():.2g}",
        "solved (warned)": f"{solved.sum()} ({said[solved].sum()})",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=range(1, 6))
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--save", action="store_true", help="write the page")
    flags, lines = parser.parse_args(), []
    for group in MAIN, FURTHER:
        found = {n: runs(group[n], flags.seeds) for n in group if n in flags.rows}
        if found:
            found["all"] = tuple(map(np.hstack, zip(*found.values(), strict=True)))
            lines += [*table([_cells(name, *own) for name, own in found.items()]), ""]
    print(*lines, sep="\n")
    if flags.save:
        insert(PAGE, "Generated problems", [*lines, f"{header()}."], "generated")


if __name__ == "__main__":
    main()
