"""A run calls the Python objects that its own step names."""

import dataclasses
import functools

import jax
import numpy as np
import pytest
from jax.experimental import io_callback

import dbojax as dbo


@dataclasses.dataclass(eq=False)
class Recorder:
    log: list

    @np.errstate(all="ignore")  # all instances share its `__wrapped__`
    def method(self, x):
        return record(self.log, x)

    __call__ = method


def record(log, x):
    log.append(float(x))
    return x


def once(call, f):
    step = lambda key, state, batch: (call(f, state, state), {})  # noqa: E731
    return dbo.run(step, jax.random.key(0), np.ones((), "f4"), (), 1)[0]


WRITERS = {
    "decorated method": lambda log: Recorder(log).method,
    "dataclass": Recorder,
    "partial": lambda log: functools.partial(record, log),
    "keyword": lambda log: functools.partial(by_keyword, logs={"own": log}),
    "wrapper": lambda log: functools.wraps(record)(lambda x: record(log, x)),
}


def by_keyword(x, logs):
    return record(logs["own"], x)


@pytest.mark.parametrize("call", [jax.pure_callback, io_callback])
@pytest.mark.parametrize("writer", WRITERS.values(), ids=WRITERS)
def test_each_run_writes_into_its_own_log(call, writer):
    for log in [], []:
        once(call, writer(log))
        assert log == [1]
        log.clear()  # so that the two are equal


def test_the_same_object_compiles_nothing(compilations):
    recorder = Recorder([])
    for _ in range(2):
        compilations.clear()
        once(io_callback, recorder.method)
        assert once(jax.pure_callback, functools.partial(np.multiply, 3.0)) == 3
    assert not compilations


def test_a_function_that_changes_between_chunks_compiles_nothing(key, compilations):
    factors, counts = [2], []

    def step(key, state, batch):
        factor = factors[-1]

        def scaled(x):
            return jax.pure_callback(lambda a: factor * np.asarray(a), x, x)

        state = jax.lax.cond(state > 0, jax.checkpoint(jax.jit(scaled)), abs, state)
        return jax.pure_callback(lambda a: np.asarray(a) + 1, state, state), {}

    def change(state, history):
        factors.append(factors[-1] + 1)
        counts.append(len(compilations))

    end, _ = dbo.run(step, key, np.ones((), "f4"), (), 3, every=1, callbacks=change)
    assert end == ((2 + 1) * 3 + 1) * 4 + 1
    assert len(set(counts)) == 1
