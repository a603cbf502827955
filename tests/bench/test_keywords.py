"""Each keyword of a listed method changes its program, but for known exceptions.

A variant is traced as its start, two steps and its solution. Dead code is removed, and
the rest is hashed with its constants and its traffic. Nothing is compiled.
"""

import functools
import hashlib

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.extend import core
from jax.interpreters import partial_eval

from dbojax import bench
from dbojax._runner import batches as batching
from dbojax.bench import comparing
from dbojax.bench._method import STEPS
from dbojax.bench.registry.entries import keywords_of
from dbojax.bench.registry.problems import Problems
from dbojax.bench.registry.trainers import Trainers
from tests.bench import toys

pytestmark = [
    pytest.mark.usefixtures("bench_on_one_device"),
    pytest.mark.filterwarnings("ignore"),  # many variants are unwise
]

# The keywords that change nothing while the others have their defaults. A table notes
# each of them that an experiment varies.
WITHOUT_EFFECT = {"cd_adam": {"decoupled", "seed"}}
# A value other than the default; a keyword that is missing here is a switch.
OTHER = {
    "average": 0.37, "b1": 0.7, "b2": 0.77, "carry_linear": True, "central": True,
    "checkpoints": 2, "chunk": 4, "chunks": True, "clip": 1.7, "decay": 0.7,
    "delay": 7.0, "depth": 2, "directions": 8, "eps": 1e-3, "estimator": "one_step",
    "feedback": 0.37, "freeze": 3, "gamma": 0.17, "growth": 0.37, "highest": 7.0,
    "increase": 0.37, "inner_rounds": 2, "inner_steps": 3, "keep": 1, "last": 2,
    "linear_step": 0.1, "linear_steps": 3, "local_steps": 3, "lower_step": 0.1,
    "lowest": -7.0, "momentum": 0.37, "optimizer": "adamw", "participants": 2,
    "penalty": 7.0, "period": 3, "perturbation": 0.037, "power": 0.37, "radius": 7.0,
    "random": True, "rate": 0.37, "reach": 0.5, "ridge": 0.37, "rounds": 3, "rows": 2,
    "rule": "static", "scale": 0.37, "seed": 7, "segments": 2, "smoothing": 7.0,
    "smoothness": 7.0, "step": 0.037, "terms": 3, "tie": 0.5, "track_lower": True,
    "weight_decay": 0.1, "windows": 2,
}  # fmt: skip
VECTORS = {"task": toys.pull(101)}
NETWORK = {"task": "representation", "model": "mlp:8:8", "partition": "iid"}
NETWORK |= {"features": 8, "samples": 200, "nodes": 4}


def experiment(method, has_network, batch_size):
    task = NETWORK if has_network else VECTORS
    return toys.experiment(**task, methods=[method], steps=50, batch_size=batch_size)


@functools.cache
def problems(*options):
    return Problems(experiment("soba", *options))


def hash_into(sha, jaxpr):
    numbers = {}

    def name(v):
        if isinstance(v, core.Literal):
            return np.asarray(v.val).tobytes()
        return numbers.setdefault(v, len(numbers)), getattr(v.aval, "shape", ())

    def add(value):
        if isinstance(value, core.Jaxpr):
            sha.update(b"".join(np.asarray(c).tobytes() for c in value.consts))
            hash_into(sha, value)
        elif isinstance(value, tuple | list):
            for item in value:
                add(item)
        elif isinstance(value, int | float | str | bytes | np.dtype):
            sha.update(repr(value).encode())

    add([*map(name, (*jaxpr.constvars, *jaxpr.invars))])
    for eqn in jaxpr.eqns:
        add([eqn.primitive.name, *map(name, (*eqn.invars, *eqn.outvars))])
        add([*eqn.params.values()])
    add([*map(name, jaxpr.outvars)])


def traced(text):
    """Return the digest of a row's live program, and the step sizes that it reads."""
    method = bench.METHODS[text.partition(":")[0]]
    options = method.network == "clients", 2 if method.indexed else None
    trainers = Trainers(experiment(text, *options), problems(*options))
    [entry], family = trainers.entries, trainers.problems.family
    plan = comparing._plan(entry, trainers.experiment, family, None)
    run = trainers.run(0, plan.example)
    program, task, costs = trainers[entry].program(run), run.instance.task, {}
    fresh = program.needs.fresh
    batches = batching.for_local_steps(
        method.batches(task, options[1]),
        fresh,
        is_wrapped=bool(fresh) and program.needs.is_wrapped,
    )
    key = jax.random.key(0)
    batch = jax.eval_shape(lambda: batches(key, 0) if callable(batches) else batches)

    def whole(sizes, key, start, batch):
        def step(state, key):
            state, spent = program._step(sizes, key, state, batch)
            costs.update(spent)
            return state, spent.get("extra_bytes")

        first = program._init(sizes, *start)
        state, extra = jax.lax.scan(step, first, jax.random.split(key))
        return program.solution(state), extra

    closed = jax.make_jaxpr(whole)(tuple(run.sizes), key, (task.x0, task.y0), batch)
    outputs = [True] * len(closed.jaxpr.outvars)
    live, kept, read = partial_eval.dce_jaxpr_consts(closed.jaxpr, outputs)
    sha = hashlib.sha256(repr(costs["traffic"]).encode())
    hash_into(sha, live)
    for c in (c for c, is_kept in zip(closed.consts, kept, strict=True) if is_kept):
        is_key = jnp.issubdtype(c.dtype, jax.dtypes.prng_key)
        sha.update(np.asarray(jax.random.key_data(c) if is_key else c).tobytes())
    steps = zip(STEPS, read[: len(run.sizes)], strict=False)
    return sha.hexdigest(), {name for name, is_read in steps if is_read}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["c2dfb", "ef_soba", "fg2u", "cd_adam"])
def test_a_keyword_changes_the_program_or_is_a_known_exception(name):
    method, (default, read) = bench.METHODS[name], traced(name)

    def matters(keyword, value):
        try:
            digest, read = traced(f"{name}:{keyword}={str(value).lower()}")
        except ValueError, TypeError:  # a refusal misleads nobody
            return True
        return keyword in read if keyword in STEPS else digest != default

    def is_idle(keyword):
        if keyword in method.tuned:
            return keyword not in read
        values = [OTHER[keyword]] if keyword in OTHER else [True, False]
        return not any(matters(keyword, value) for value in values)

    found = set(filter(is_idle, keywords_of(method)))
    assert found == WITHOUT_EFFECT.get(name, set())
