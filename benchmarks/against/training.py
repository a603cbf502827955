"""How a program builds its method and trains, by released calls only."""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from benchmarks.against import sparse, tasks
from benchmarks.common.rates import climbed

SOURCES = "data.py", "sparse.py", "tasks.py", "training.py", "../common/rates.py"
C = dbo.compressors
COMPRESSORS = {
    "dense": None,
    "blockwise": C.blockwise(),
    "both ways": "blockwise",
    "signs": C.sign(),
    "top 10 %": C.top_k(0.1),
    "top 20 %": C.top_k(0.2),
    "signs of top 10 %": C.composed(C.top_k(0.1), C.sign()),
}
FLEETS = {
    "quarters": [1] + [0.25] * 5,
    "halves": [1] * 2 + [0.5] * 4,
    "ladder": [1, 0.5, 0.5, 0.3, 0.3, 0.125],
    "one of 40": [1] + [0.25] * 39,
}
TUNING_SEEDS = 100, 101


class Program(NamedTuple):
    """A user's program. An option that is None keeps the method's default."""

    system: str
    data: str  # one of `tasks.QUADRATICS`, `sparse.TASKS` or `data.SETS`
    x: str | None = None  # its role in `tasks.learning`
    depth: int = 0
    style: str = ""
    steps: int = 300
    rate: float | None = None  # of the variable that holds the model
    compressor: str | None = None
    local_steps: int | None = None
    participants: int | None = None
    graph: str | None = None
    fleet: str | None = None
    plain: bool = False  # a constant gradient step in place of Adam with a decay
    bounds: float | None = None  # of the magnitude of x's entries
    upper_rate: float | None = None  # of Adam, in place of C²DFB+'s rule for x

    @property
    def name(self) -> str:
        own, defaults = self._asdict(), self._field_defaults
        options = [f"{key}={own[key]}" for key in defaults if own[key] != defaults[key]]
        return ", ".join([f"{self.system} on {self.data}", *options])


def _method(p: Program, task: tasks.Task, rate: jax.Array) -> dbo.Algorithm:
    given = {"local_steps": p.local_steps, "participants": p.participants}
    options: dict[str, Any] = {name: value for name, value in given.items() if value}
    if p.compressor:
        options["compressor"] = COMPRESSORS[p.compressor]
    if p.graph == "tree":
        options["graph"] = dbo.topology.from_edges(
            [(node, (node - 1) // 2) for node in range(1, task.sites)]
        )
    elif p.graph:
        options["graph"] = getattr(dbo.topology, p.graph)(task.sites)
    if p.bounds or task.bounds:
        options["bounds"] = task.bounds or (-p.bounds, p.bounds)
    if p.upper_rate:
        schedule = optax.warmup_cosine_decay_schedule(0, p.upper_rate, 30, p.steps)
        options["upper_step"] = optax.adam(schedule)
    updates = p.steps * (p.local_steps or 1)
    adam = optax.adam(lambda count: rate * (1 - count / updates))
    optimizer = optax.sgd(rate) if p.plain else adam
    match p.system:
        case "c2dfb_plus" | "ef_soba_plus":
            make = getattr(dbo.algorithms, p.system)
            lower_step = optimizer if p.rate else None
            return make(task.problem, p.steps, lower_step=lower_step, **options)
        case "rafbo_plus":
            return dbo.federated.rafbo_plus(
                task.problem,
                capacities=FLEETS[p.fleet or "quarters"],
                labels=task.labels(),
                upper_step=rate,
                lower_step=rate,
                clip=1.0,
                **options,
            )
        case "fg2u_plus":
            return dbo.algorithms.fg2u_plus(
                task.problem, upper_step=optimizer, lower_step=0.05, **options
            )
        case "cd_adam_plus":
            compressed = dbo.optim.cd_adam_plus(optimizer, nodes=task.sites, **options)
            return dbo.algorithms.single_level(task.problem, compressed)
    if p.compressor != "both ways":
        given = options.pop("graph", None), options.pop("compressor", None)
        options["channel"] = _channel(*given)
    return dbo.algorithms.personal(task.problem, upper_step=optimizer, **options)


def _channel(graph: Any, compressor: dbo.Compressor | None) -> dbo.Channel:
    if graph is not None:
        mix = dbo.mixing.mixer(dbo.topology.metropolis(graph))
        return dbo.channels.choco(mix, compressor or C.identity(), 0.5)
    if compressor is None:
        return dbo.channels.server()
    return dbo.channels.ef14(compressor, compressor)


def _trainer(p: Program) -> Callable[[float, int], list[float]]:
    """Return ``(rate, seed) -> [first loss, last loss]``, which compiles once."""
    if p.data in tasks.QUADRATICS:
        task = tasks.quadratic(p.data)
    elif p.data in sparse.TASKS:
        task = sparse.TASKS[p.data]()
    else:
        task = tasks.learning(p.data, p.x or "decay", p.depth, p.style)
    has_submodels, sampler = p.system == "rafbo_plus", task.sampler
    if p.local_steps and not has_submodels:
        sampler = dbo.data.samplers.fresh_rounds(sampler, p.local_steps)

    def at_all_sites(leaf):
        return jnp.broadcast_to(leaf, (task.sites, *leaf.shape[1:]))

    @jax.jit
    def train(rate, seed, start):
        method = _method(p, task, rate)
        key_steps, key_rows = jax.random.split(jax.random.key(seed))

        def step(t, state):
            key = jax.random.fold_in(key_steps, t)
            return method.step(key, state, sampler(key_rows, t))[0]

        first = method.init(*dbo.replicate(start, 1 if has_submodels else task.sites))
        last = jax.lax.fori_loop(0, p.steps, step, first)
        ends = method.solution(first), method.solution(last)
        return jnp.stack([task.loss(*jax.tree.map(at_all_sites, end)) for end in ends])

    return functools.cache(
        lambda rate, seed: train(rate, seed, task.start(seed)).tolist()
    )


def rows_of(p: Program, seeds: Sequence[int]) -> dict[str, dict[str, Any]]:
    """Return the rate, and the seeds' first and last losses, for each row.

    RAFBO+ has a second row, since its defaults change which step size is best.
    """
    train = _trainer(p)

    def row(rate):
        first, last = zip(*(train(rate, seed) for seed in seeds), strict=True)
        return {"rate": rate, "first": first, "last": last}

    def score(rate):
        loss = np.mean([train(rate, seed)[1] for seed in TUNING_SEEDS])
        return -loss if np.isfinite(loss) else -np.inf, -rate

    rows = {p.name: row(p.rate or 0.0)}
    if p.system == "rafbo_plus":
        rows[f"{p.name}; retuned"] = row(climbed(score, p.rate))
    return rows
