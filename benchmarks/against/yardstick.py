"""EF-SOBA+ and C²DFB+ on test rows, beside plain optax with x frozen."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from benchmarks.against import tasks, uses

SOURCES = (
    *("models.py", "rows.py", "tasks.py", "uses.py", "yardstick.py"),
    *("../ranking/realistic/sets.py", "../ranking/realistic/tasks.py"),
)
LOOKS = 20  # at the held-out rows, in a run with `hold_out`
_LINEAR = "features", "ridges", "cleaning"  # their y needs no `lower_step`


class Program(NamedTuple):
    """A method on one of the `uses`."""

    system: str  # or "optax", which keeps x at its start
    use: str
    steps: int = 400  # gradient steps of y, also with local steps
    local_steps: int | None = None
    frozen: bool = False  # by `bounds`; the score is then the loss
    hold_out: bool = False  # a quarter of the upper rows choose the iterate

    @property
    def name(self) -> str:
        own, defaults = self._asdict(), self._field_defaults
        options = [f"{key}={own[key]}" for key in defaults if own[key] != defaults[key]]
        return ", ".join([f"{self.system} on {self.use}", *options])

    @property
    def control(self) -> Program:
        """Plain training; with local steps, that of `local_updates`."""
        return self._replace(system="optax")


server, ring = partial(Program, "ef_soba_plus"), partial(Program, "c2dfb_plus")
PROGRAMS = (
    server("speller", frozen=True),
    server("embedding", frozen=True),
    server("speller", local_steps=5, frozen=True),
    ring("speller", frozen=True),
    ring("embedding", frozen=True),
    ring("speller", local_steps=5, frozen=True),
    server("most", 100),
    server("most"),
    server("deep", local_steps=5),
    server("cnn"),
    server("weak"),
    server("clean"),
    server("partly", 2000),
    server("equal"),
    server("transformer"),
    server("regression"),
    server("sites"),
    server("examples", hold_out=True),
    server("weigher", 2000),
    server("imbalance"),
    server("decay", 2000),
    server("normalized"),
    server("features", 100),
    server("features"),
    server("ridges"),
    server("cleaning", 100),
    ring("most"),
    ring("weak"),
    ring("clean"),
    ring("some"),
    ring("sites"),
    ring("decay"),
    ring("deep", local_steps=5),
)


def _optimizer(p: Program, use: uses.Use) -> optax.GradientTransformation:
    def rate(t: jax.Array) -> jax.Array:
        return use.rate * jnp.minimum((t + 1) / 15, (p.steps - t) / (p.steps - 15))

    return use.optimizer(rate)


def _plain(p: Program, use: uses.Use, sites: int) -> dbo.Algorithm:
    """Return training on the mean of g, without compression."""
    tx = _optimizer(p, use)
    if p.local_steps:
        tx = dbo.optim.local_updates(
            tx, optax.sgd(1.0), dbo.channels.server(), p.local_steps, nodes=sites
        )

    def init(x: Any, y: Any) -> tuple:
        own = y if p.local_steps else jax.tree.map(lambda a: a[0], y)
        return x, own, tx.init(own)

    def step(key: jax.Array, state: tuple, batch: dbo.Batch) -> tuple:
        x, y, moments = state
        axes = 0, 0 if p.local_steps else None, 0
        d = jax.vmap(jax.grad(use.problem.lower, 1), axes)(x, y, batch.lower)
        updates, moments = tx.update(
            d if p.local_steps else dbo.node_mean(d), moments, y
        )
        return (x, optax.apply_updates(y, updates), moments), None

    return dbo.Algorithm(init, step)


def _method(p: Program, use: uses.Use, sites: int) -> dbo.Algorithm:
    options: dict[str, Any] = {"local_steps": p.local_steps}
    if p.use not in _LINEAR:
        options["lower_step"] = _optimizer(p, use)
    if p.system == "c2dfb_plus":
        options["graph"] = dbo.topology.ring(sites)
    if p.frozen:
        options["bounds"] = 0.0, 0.0
    exchanges = p.steps // (p.local_steps or 1)
    return getattr(dbo.algorithms, p.system)(use.problem, exchanges, **options)


def trainer(p: Program, use: uses.Use) -> Callable[[uses.Draw, Any], Any]:
    """Return ``(draw, seed) -> the first and the last score, and x``."""
    sites, is_plain = len(use.draw.data.lower[0]), p.system == "optax"
    rounds = 1 if is_plain else p.local_steps or 1
    looks = LOOKS if p.hold_out else 1
    length = p.steps // rounds // looks

    def score(x: Any, y: Any, test: tuple) -> jax.Array:
        if use.logits is None or p.frozen:
            return use.problem.upper(x, y, test)
        logits = use.logits(y, test[0])
        wrong = 100 * jnp.mean(logits.argmax(-1) != test[1])
        return jnp.where(jnp.isfinite(logits).all(), wrong, jnp.nan)

    def train(draw: uses.Draw, seed: Any) -> Any:
        method = (_plain if is_plain else _method)(p, use, sites)
        key_steps, key_rows = jax.random.split(jax.random.key(seed))
        upper, lower = draw.data
        cut = upper[0].shape[1] // 4 * p.hold_out
        held = jax.tree.map(lambda a: a[:, :cut].reshape(-1, *a.shape[2:]), upper)
        upper = jax.tree.map(lambda a: a[:, cut:], upper)

        def sampler(key: jax.Array, t: jax.Array) -> dbo.Batch:
            keys = jax.random.split(jax.random.fold_in(key, t))
            levels = zip(keys, (upper, lower), strict=True)
            return dbo.Batch(*(tasks.minibatch(*own, use.batch) for own in levels))

        batches = (
            dbo.data.samplers.fresh_rounds(sampler, rounds) if rounds > 1 else sampler
        )

        def step(t: jax.Array, state: Any) -> Any:
            key = jax.random.fold_in(key_steps, t)
            return method.step(key, state, batches(key_rows, t))[0]

        def look(state: Any, start: jax.Array) -> tuple:
            state = jax.lax.fori_loop(0, length, lambda t, s: step(start + t, s), state)
            x, y = state[:2] if is_plain else method.solution(state)
            x = dbo.node_mean(x)
            y = y if is_plain and not p.local_steps else dbo.node_mean(y)
            held_loss = use.problem.upper(x, y, held) if p.hold_out else 0.0
            return state, (held_loss, (score(x, y, draw.test), x))

        first = method.init(*dbo.replicate((draw.x, draw.y), sites))
        _, (losses, ends) = jax.lax.scan(look, first, length * jnp.arange(looks))
        last, x = jax.tree.map(lambda a: a[jnp.argmin(losses)], ends)
        return score(draw.x, draw.y, draw.test), last, x

    return train


def rows_of(p: Program, seeds: Sequence[int]) -> dict[str, dict[str, Any]]:
    """Return the seeds' first and last scores; a lower one is better."""
    drawn = [getattr(uses, p.use)(np.random.default_rng(seed)) for seed in seeds]
    train = jax.jit(trainer(p, drawn[0]))
    ends = [train(use.draw, seed)[:2] for use, seed in zip(drawn, seeds, strict=True)]
    first, last = np.array(ends).T.tolist()
    return {p.name: {"first": first, "last": last}}
