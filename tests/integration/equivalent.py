"""Seeded programs, and the ways to run them that must agree.

A way returns two outcomes: its own, and that of the `dbo.run` which it must equal.
"""

import contextlib
import functools
import pickle
import random
import signal
import tempfile
import warnings
from typing import NamedTuple

import cloudpickle
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.data import samplers

A, C, F = dbo.algorithms, dbo.channels, dbo.federated
Q, S, H = dbo.compressors, dbo.strategies, dbo.hypergradients
N, STEPS, RATE = 4, 6, 0.05
RING = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(N)))
OPTIMIZERS = {
    "number": lambda rate: rate,
    "momentum": lambda rate: optax.sgd(rate, 0.5),
    "adam": lambda rate: optax.adam(rate, eps=1e-2),
}
COMPRESSORS = {
    "top_k": Q.top_k(0.5),
    "random_k": Q.scaled(Q.random_k(0.5)),
    "sign": Q.sign(),
}
OPTIONS = {
    "optimizer": list(OPTIMIZERS),
    "compressor": list(COMPRESSORS),
    "participants": [None, 2, 3],
    "local_steps": [None, 2],
    "feed": ["full", "minibatches", "ragged", "host"],
    "by_size": [False, True],
    "both_levels": [False, False, True],  # whether one data set serves them
    "is_tree": [False, True],
    "is_edited": [False, True],  # whether the user gives each node another y
}


def flat(v):
    return jnp.hstack(jax.tree.leaves(v))


def upper(x, y, batch):
    assert type(batch) is dbo.Shard
    return batch.mean((batch.data @ flat(y) - 0.5) ** 2) / 2


def lower(x, y, batch):
    return upper(x, y, batch) + jnp.sum((flat(y) - flat(x)) ** 2) / 4


PROBLEM = dbo.Problem(upper, lower)


def forwarding(part, fields):
    """Return a part in which these of the first two functions only forward."""

    def wrapper(function):
        return lambda *args, **keywords: function(*args, **keywords)

    return part._replace(**{part._fields[i]: wrapper(part[i]) for i in fields})


class Parts:
    """The parts of a program at one rate. Those of the kind ``wrapped`` forward."""

    def __init__(self, options, rate, wrapped=None, fields=()):
        self.options, self.rate, self.used = options, rate, {"method"}
        self.wrapped, self.fields = wrapped, fields
        self.few = {"participants": options["participants"]}
        self.local_steps = None
        self.draws = None  # minibatches in a step, if its rounds have their own

    def __call__(self, kind, part):
        self.used.add(kind)
        return forwarding(part, self.fields) if kind == self.wrapped else part

    def compressor(self):
        return self("compressor", COMPRESSORS[self.options["compressor"]])

    def optimizer(self):
        tx = OPTIMIZERS[self.options["optimizer"]](self.rate)
        return self("optimizer", tx if hasattr(tx, "init") else optax.sgd(tx))

    def sizes(self):
        is_plain = self.options["optimizer"] == "number"
        step = self.rate if is_plain else self.optimizer()
        return {"upper_step": step, "lower_step": 0.2}

    def local(self, least=None):
        self.local_steps = self.draws = self.options["local_steps"] or least
        return {"local_steps": self.local_steps}

    def inner(self, rounds):
        self.draws = rounds
        return rounds

    def composed(self, rule, channel, **options):
        move = self("strategy", rule(self("channel", channel), self.optimizer()))
        oracle = self("oracle", dbo.oracles.soba(PROBLEM))
        return A.compose(PROBLEM, oracle, A.Phase(move, move, move), **options)

    def estimator(self):
        inner = H.descent(PROBLEM, optax.sgd(0.2), self.inner(2))
        return self("estimator", H.reverse(PROBLEM, inner))

    def with_server(self, factory):
        unbiased = self("compressor", Q.random_k(0.5))
        return factory(PROBLEM, compressor=unbiased, **self.sizes(), **self.few)

    def on_clients(self, factory):
        options = {"capacities": [1.0] * N, "compressor": self.compressor()} | self.few
        return factory(PROBLEM, upper_step=self.rate, lower_step=0.2, **options)

    def one_level(self, factory, first):
        tx = factory(first, self.compressor(), nodes=N)
        return A.single_level(PROBLEM, self("optimizer", tx))


METHODS = {
    "local_steps": lambda p: p.composed(S.allreduce, C.server(), **p.few, **p.local(2)),
    "exact_diffusion": lambda p: p.composed(S.exact_diffusion, C.exact(RING)),
    "c2dfb": lambda p: A.c2dfb(
        PROBLEM,
        graph=RING,
        compressor=p.compressor(),
        inner_steps=p.inner(2),
        **p.sizes(),
    ),
    "ef_soba": lambda p: p.with_server(A.ef_soba),
    "rafbo": lambda p: p.on_clients(F.rafbo),
    "fg2u": lambda p: A.fg2u(
        PROBLEM, inner_steps=p.inner(2), directions=2, **p.sizes()
    ),
    "cd_adam_plus": lambda p: p.one_level(dbo.optim.cd_adam_plus, optax.adam(p.rate)),
}


class Outcome(NamedTuple):
    iterates: tuple
    total_bytes: int
    loaded: set  # the numbers of the host's batches; a sampler's show in the iterates
    is_biased: bool


class Program:
    """A method with drawn options, its start and its data."""

    def __init__(self, seed, **fixed):
        self.rng, self.key = random.Random(seed), jax.random.key(seed)
        self.seed, self.name = seed, list(METHODS)[seed % len(METHODS)]
        self.options = own = {n: self.rng.choice(OPTIONS[n]) for n in OPTIONS} | fixed
        self.parts, self.loaded = Parts(own, RATE), set()
        METHODS[self.name](self.parts)  # it notes what the method uses

        normal = np.random.default_rng(seed).normal
        x, y = normal(size=(2, 1, 4)).repeat(N, 1)
        self.xy = [
            {"a": v[:, :3], "b": v[:, 3]} if own["is_tree"] else v for v in (x, y)
        ]
        sites = [[normal(0.3, 0.3, (3 + i, 4)) for i in range(N)] for _ in "fg"]
        data, sites = dbo.shards(*sites, own["by_size"]), dbo.Batch(*sites)
        if own["both_levels"]:
            data, sites = data.upper, sites.upper
        self.data = data
        self.batches = {
            "full": data,
            "minibatches": samplers.minibatches(data, 2),
            "ragged": samplers.minibatches(
                sites, 2, ragged=True, by_size=own["by_size"]
            ),
            "host": dbo.from_host(self.load),
        }[own["feed"]]

    def __str__(self):
        return f"{self.name} with {self.options}"

    def load(self, number):
        self.loaded.add(int(number))
        rows = np.random.default_rng(number).permutation(6)[:4]
        return jax.tree.map(lambda a: np.asarray(a)[:, rows], self.data)

    def build(self, rate=RATE, *wrapping):
        parts = Parts(self.options, rate, *wrapping)
        return parts("method", METHODS[self.name](parts))

    def edited(self, state, axis=0):
        def shifted(a):
            rows = np.indices(a.shape)[axis]
            return jax.device_put(a + rows / 8, a.sharding if a.committed else None)

        y = jax.tree.map(shifted, state.y)
        return state._replace(y=y) if self.options["is_edited"] else state

    def start(self, method):
        return self.edited(jax.jit(method.init)(*self.xy))

    def run(self, method, state=None, key=None, batches=None, **options):
        key = self.key if key is None else key
        given = state or self.start(method), batches or self.batches, STEPS
        state, history = dbo.run(method, key, *given, **options)
        return state, history["total_bytes"][-1]

    def batch(self, key, t):
        """Draw the batch of a step as the manual says."""
        count = self.parts.draws
        if callable(draw := self.batches):
            return (samplers.fresh_rounds(draw, count) if count else draw)(key, t)
        if self.options["feed"] == "full":
            return self.data
        if not count:
            return self.load(t)
        inner = [self.load(t * count + k) for k in range(count)]
        outer = inner[0] if self.parts.local_steps else self.load(t)
        return dbo.InnerBatches(outer, jax.tree.map(lambda *a: np.stack(a), *inner))

    def loop(self, run=None):
        """Take the steps by hand, with the keys of a single run or of a sweep's."""

        def own(key):
            return key if run is None else jax.random.fold_in(key, run)

        method, (of_steps, of_batches) = self.build(), jax.random.split(self.key)
        state, step, total = self.start(method), jax.jit(method.step), 0
        draw = jax.jit(self.batch) if callable(self.batches) else self.batch
        for t in range(STEPS):
            key = own(jax.random.fold_in(of_steps, t))
            state, metrics = step(key, state, draw(own(of_batches), t))
            total += getattr(metrics, "_asdict", lambda m=metrics: m)()["traffic"].total
        return state, total

    def outcome(self, compute, row=()):
        self.loaded = set()
        with warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always", dbo.BiasWarning)
            state, total = compute()
        assert {each.filename for each in said} <= {__file__}
        iterates = jax.tree.map(lambda a: np.asarray(a)[row], (state.x, state.y))
        return Outcome(iterates, int(total), set(self.loaded), bool(said))

    @functools.cached_property
    def whole(self):
        return self.outcome(lambda: self.run(self.build()))


def loop(p):
    return p.outcome(p.loop), p.whole


def interrupted(p, **options):
    """Press Ctrl-C in the first two chunks, and resume inside the handlers."""
    method, seen = p.build(), []

    def press(state, history):
        seen.append(len(history))
        if seen.count(len(history)) == 1 and len(history) < STEPS:
            signal.raise_signal(signal.SIGINT)

    def finish(presses, **resumed):
        try:
            result = p.run(method, every=2, callbacks=[press], **options or resumed)
        except KeyboardInterrupt as stop:
            state, history = pickle.loads(pickle.dumps((stop.state, stop.history)))
            return finish(presses - 1, state=state, resume=history, donate=True)
        assert not presses, "an interrupt was lost"
        assert seen == [2, 2, 4, 4, 6]
        return result

    return p.outcome(lambda: finish(2)), p.whole


def checkpoint(p):
    with tempfile.TemporaryDirectory() as directory:
        return interrupted(p, checkpoint=directory)


def wrapped_step(p):
    def run():
        is_drawn = p.parts.draws and p.options["feed"] != "full"
        warns = pytest.warns(UserWarning, match="wrapper of `step`")
        with warns if is_drawn else contextlib.nullcontext():
            return p.run(p.build(RATE, "method", [1]))

    return p.outcome(run), p.whole


def wrapped_part(p):
    # Local steps refuse these two wrappers, with their reason.
    refused = {"channel", "strategy"} if p.parts.local_steps else set()
    kind = p.rng.choice(sorted(p.parts.used - refused - {"method"}) or ["method"])
    # The manual asks for `Traits` around both functions of a method or a strategy.
    fields = {"method": [0], "strategy": [1]}.get(kind, [0, 1])
    return p.outcome(lambda: p.run(p.build(RATE, kind, fields))), p.whole


def copied(part):
    return pickle.loads(cloudpickle.dumps(part))


def pickled(p):
    def twice():  # as it was built, and with what `init` has kept
        state = p.start(method := copied(p.build()))
        return p.run(copied(method), state)

    return p.outcome(twice), p.whole


def seeds(p):
    return (
        p.outcome(lambda: p.run(p.build(), seeds=2), row=1),
        p.outcome(lambda: p.run(p.build(), key=jax.random.fold_in(p.key, 1))),
    )


def sweep(p):
    def both():
        method = dbo.sweep(p.build, np.array([RATE / 2, RATE]), batch_axis=None)
        state = jax.jit(method.init)(*dbo.replicate(p.xy, 2))
        return p.run(method, p.edited(state, axis=1))

    return p.outcome(both, row=1), p.outcome(lambda: p.loop(run=1))


def mesh(p):
    if p.options["is_edited"] and "y" in dbo.Traits.of(p.build()).replicas:
        # As the manual says, each device reads its first row of such a variable.
        p = Program(p.seed, is_edited=False)

    def placed():
        method, devices = p.build(), dbo.mesh(N)
        data = dbo.place(p.data, devices) if p.options["feed"] == "full" else None
        return p.run(method, p.edited(dbo.start(method, *p.xy, devices)), batches=data)

    return p.outcome(placed), p.whole


WAYS = (
    loop,
    wrapped_step,
    pickled,
    interrupted,
    sweep,
    wrapped_part,
    mesh,
    seeds,
    checkpoint,
)
