"""Mistakes of newcomers: either what they meant works, or a sentence helps."""

import random

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._compose.step_sizes import as_optimizer
from dbojax.tasks.classification import masked_mean

A, C, D, H = dbo.algorithms, dbo.channels, dbo.data, dbo.hypergradients
S, T, P = dbo.strategies, dbo.topology, dbo.compressors
TASK = dbo.tasks.quadratic(n=4, dx=3, dy=5)
PROBLEM, BATCH, KEY = TASK.problem, TASK.batch, jax.random.key(0)
MIX, MIX5 = (dbo.mixing.mixer(T.metropolis(T.ring(n))) for n in (4, 5))
X, Y = dbo.replicate((TASK.x0, TASK.y0), 4)
INPUTS, LABELS = np.arange(24.0).reshape(12, 2), np.arange(12) % 3
DATASET = D.Dataset(INPUTS, LABELS, 3, "tiny")
SAMPLES = D.stack(INPUTS, LABELS, [[0, 1, 2], [3]])


GENERATOR, ONE = np.random.default_rng(0), jnp.ones(1)


def noisy(x, y, batch):
    return PROBLEM.upper(x, y, batch) + GENERATOR.normal()


def soba(problem=PROBLEM, **changes):
    settings = {"channel": C.server(), "upper_step": 0.1, "lower_step": 0.1}
    return A.soba(problem, **settings | changes)


def c2dfb(**changes):
    settings = {"channel": C.exact(MIX), "upper_step": 0.1, "lower_step": 0.1}
    return A.c2dfb(PROBLEM, **settings | {"inner_steps": 2, "penalty": 9.0} | changes)


METHOD = soba()
STATE = METHOD.init(X, Y)


def run(method=METHOD, key=KEY, state=STATE, batches=BATCH, steps=2, **more):
    return dbo.run(method, key, state, batches, steps, **more)


def own(step, state=0.0, **more):
    return run(step, state=state, batches=None, **more)


def trace(method=METHOD, key=KEY, state=STATE, batch=BATCH):
    return jax.eval_shape(method.step, key, state, batch)


def loss(upper=PROBLEM.upper, lower=PROBLEM.lower):
    """Trace a method with other objectives."""
    return trace(soba(dbo.Problem(upper, lower)))


class Tensor:
    """An array of another library."""

    def __init__(self, array):
        self.array = np.asarray(array)

    def __array__(self, dtype=None, copy=None):
        del copy
        return self.array.astype(dtype)


def keep(key, state, batch):
    return state, {}


WRONG = {
    # run
    "key and state swapped": (lambda: run(key=STATE, state=KEY), "`key` must be a"),
    "a seed as key": (lambda: run(key=0), r"jax.random.key\(0\)`; got int"),
    "many keys": (lambda: run(key=jax.random.split(KEY)), "a single PRNG key"),
    "a problem as method": (lambda: run(PROBLEM), "got Problem. Methods are in"),
    "a factory as method": (lambda: run(A.soba), r"function of \(key, state, batch\)"),
    "a channel as method": (lambda: run(C.server()), "got Channel. Methods are in"),
    "x and y as state": (lambda: run(state=(X, Y)), r"got tuple.*method.init\(x, y\)"),
    "a state of another method": (lambda: run(c2dfb()), "`state` is of another method"),
    "steps as a float": (lambda: run(steps=1e3), "positive integer.* of steps"),
    "no steps": (lambda: run(steps=0), "`num_steps` must be a positive integer"),
    "run in jit": (
        lambda: jax.jit(lambda state: run(state=state)[0])(STATE),
        "`run` cannot be traced. Scan `method.step`",
    ),
    "run in grad": (
        lambda: jax.grad(lambda batch: run(keep, state=0.0, batches=batch)[0])(1.0),
        "`run` cannot be traced",
    ),
    "a task as batches": (lambda: run(batches=TASK), "`batches.problem.upper` must be"),
    "a generator": (lambda: run(batches=iter([BATCH])), r"`dbo.from_host\(batch_at\)`"),
    "a list of batches": (
        lambda: run(batches=[BATCH] * 2),
        "fails for one node's shapes",
    ),
    "an uncalled sampler": (lambda: run(batches=TASK.sampler), r"of \(key, step\)"),
    "a batch of one node": (
        lambda: run(batches=jax.tree.map(lambda leaf: leaf[0], BATCH)),
        "`batch` needs 4 nodes on axis 0",
    ),
    "an array for from_host": (
        lambda: dbo.from_host(INPUTS),
        r"of \(step\); got ndarr",
    ),
    "progress without ()": (lambda: run(callbacks=[dbo.progress]), "got progress"),
    "scores, not a function": (
        lambda: run(evaluate={"a": 1}),
        "`evaluate` must be a f",
    ),
    "arguments in another order": (
        lambda: own(lambda state, key, batch: (state, {})),
        r"`method` must be a function of \(key, state, batch\)",
    ),
    "two arguments": (lambda: own(lambda state, batch: (state, {})), "function of"),
    "only the state returned": (
        lambda: own(lambda key, state, batch: state),
        r"must return `\(state, metrics\)`",
    ),
    "a start of integers": (
        lambda: own(lambda key, state, batch: (state / 2, {}), 0),
        "type int.* but .* float",
    ),
    "text in the state": (
        lambda: own(keep, {"name": "mlp"}),
        r"`state\['name'\]` must",
    ),
    "text in the metrics": (
        lambda: own(lambda key, state, batch: (state, {"a": "b"})),
        r"`metrics\['a'\]` must be an array",
    ),
    "a history as array": (
        lambda: np.asarray(dbo.History({"step": [1]})),
        r"history.to_frame\(\)",
    ),
    "no processes": (
        lambda: dbo.processes.launch(["script.py"], 0),
        "`n` must be a positive integer.* of processes",
    ),
    # methods
    "a task as problem": (lambda: soba(TASK), r"`dbo.Problem\(upper=f, lower=g\)`"),
    "a mix as channel": (lambda: soba(channel=MIX), r"must be a Channel.* got Mix"),
    "a step of zero": (lambda: soba(upper_step=0), "`step size` must be > 0"),
    "a negative array": (lambda: soba(lower_step=jnp.array(-0.1)), "must be > 0"),
    "no inner solver": (
        lambda: A.personal(
            PROBLEM, channel=C.exact(MIX), upper_step=0.1, hyper=H.cg(PROBLEM)
        ),
        r"has no inner solver.*cg\(problem, inner=inner\)",
    ),
    "NumPy's random numbers in a sampler": (
        lambda: run(batches=lambda key, step: step * np.random.rand()),  # noqa: NPY002
        "draws from `np.random`, so all steps get the same numbers. Draw from the key",
    ),
    "NumPy's random numbers in an objective": (
        lambda: run(soba(dbo.Problem(noisy, PROBLEM.lower))),
        "draws from `np.random`",
    ),
    "a key that never changes": (
        lambda: run(batches=lambda key, step: jax.random.normal(key)),
        r"the same batch in every step.*fold_in\(key, step\)",
    ),
    "Python's random numbers in a step": (
        lambda: own(lambda key, state, batch: (state + random.random(), {})),
        "draws from `np.random`",
    ),
    "fewer batches than steps": (
        lambda: run(keep, state=0.0, batches=lambda key, t: (ONE[t], key)),
        r"of step 1 is beyond the data.*data\[step % len\(data\)\]",
    ),
    "fewer batches on the host": (
        lambda: run(keep, state=0.0, batches=dbo.from_host(lambda t: ONE[t])),
        "of step 1 is beyond the data",
    ),
    "a penalty beyond the digits": (
        lambda: trace(c2dfb(penalty=1e15), state=c2dfb().init(X, Y)),
        "lost in rounding. Use float64",
    ),
    "a step as text": (
        lambda: soba(upper_step="0.1"),
        "a schedule or an optax transform",
    ),
    "optax.sgd without ()": (
        lambda: soba(upper_step=optax.sgd),
        "a schedule or an optax",
    ),
    "forgotten replicate": (
        lambda: METHOD.init(TASK.x0, TASK.y0),
        r"`x and y` needs .* got shapes .*'x': \(3,\).*Write `dbo.replicate",
    ),
    "forgotten replicate, equal lengths": (
        lambda: c2dfb().init(jnp.zeros(20), jnp.zeros(20)),
        r"20 nodes on axis 0.* has 4.*replicate\(value, 4\)",
    ),
    "a random start for each node": (
        lambda: METHOD.init(X, Y + np.arange(4.0)[:, None]),
        r"must start at the same x, y and z.*dbo.replicate\(value, n\)",
    ),
    "a graph of another size": (
        lambda: c2dfb(channel=C.exact(MIX5)).init(X, Y),
        "has 5",
    ),
    "integers as x": (lambda: METHOD.init(X.astype(int), Y), "floating-point arrays"),
    "a module as x": (
        lambda: dbo.replicate({"w": X, "act": jax.nn.relu}, 4),
        r"`tree\['act'\]` must be an array.*equinox.partition",
    ),
    "no batch": (lambda: trace(batch=None), "fails for one node's shapes"),
    "a seed as the key of a step": (lambda: METHOD.step(0, STATE, BATCH), "got int"),
    # objectives
    "a vector": (lambda: loss(lambda x, y, b: y), "must return a float scalar"),
    "a loss and more": (lambda: loss(lambda x, y, b: (y[0], {})), "a float scalar"),
    "two arguments of a loss": (lambda: loss(lambda x, y: y[0]), "takes 2 positional"),
    "x and y that do not fit": (lambda: loss(lambda x, y, b: x @ y), r"\(3,\), \(5,\)"),
    "y before x": (
        lambda: loss(lambda y, x, b: y[0] + x[0]),
        r"`problem.upper` is called with \(x, y, batch\), but takes \(y, x, b\)",
    ),
    "y before x in a hypergradient": (
        lambda: H.cg(dbo.Problem(PROBLEM.upper, lambda y, x, b: y @ y)).estimate(
            KEY, X[0], Y[0], (), ONE
        ),
        r"`problem.lower` is called with .* takes \(y, x, b\)",
    ),
    "parameters before x in a training run": (
        lambda: dbo.training(lambda params, x, b: x, optax.sgd(0.1), str, 1),
        r"`loss` is called with \(x, params, batch\)",
    ),
    "if on a value": (
        lambda: loss(lambda x, y, b: y[0] if x[0] > 0 else x[0]),
        "TracerB",
    ),
    "lower without y": (lambda: loss(lower=lambda x, y, b: x @ x), "not depend on y"),
    "an accuracy to train with": (
        lambda: loss(lower=lambda x, y, b: jnp.mean(jnp.argmax(y) == 1)),
        "its derivative is zero, like that of an accuracy",
    ),
    "targets without the axis of the predictions": (
        lambda: masked_mean(jnp.ones((4, 1)) - jnp.ones(4)[None], jnp.ones(4)),
        r"one loss per sample, \(4,\); got \(4, 4\)",
    ),
    "lower without y, jitted": (
        lambda: loss(lower=jax.jit(lambda x, y, b: x @ x)),
        "not depend on y",
    ),
    "hypergradient of a task": (
        lambda: H.cg(TASK).estimate(KEY, X[0], Y[0], (), None),
        "must be a Problem",
    ),
    # parts
    "a matrix as mix": (lambda: C.exact(T.metropolis(T.ring(4))), r"mixing.mixer\(w\)"),
    "the gap of a graph": (lambda: T.spectral_gap(T.ring(4)), "sum to one"),
    "integers to compress": (
        lambda: P.random_k(2).compress(KEY, jnp.arange(4)),
        "Only floating-point arrays",
    ),
    "complex numbers to compress": (
        lambda: P.per_leaf(P.sign()).compress(KEY, [jnp.ones(4) * 1j]),
        "Only floating-point arrays",
    ),
    "a number of nodes as mix": (lambda: dbo.mixing.mixer(4), "square matrices"),
    "a graph as weights": (lambda: dbo.mixing.mixer(T.ring(4)), "metropolis"),
    "top_k without ()": (lambda: C.choco(MIX, P.top_k, 0.1), "got function"),
    "a percentage": (lambda: P.top_k(10.0), "0 < k <= 1"),
    "a server with a graph": (lambda: C.server(MIX), "must be a Compressor.* got Mix"),
    "composed without ()": (
        lambda: P.composed(P.top_k, P.int8),
        "must be a Compressor",
    ),
    "a step as optimizer": (lambda: S.extra(C.exact(MIX), 0.1), r"`optax.sgd\(0.1\)`"),
    "a method to sweep": (
        lambda: dbo.sweep(METHOD, jnp.arange(2)),
        "`build` must be a",
    ),
    "a start for one run": (
        lambda: dbo.sweep(lambda _: METHOD, jnp.arange(3)).init(X, Y),
        "the start of a sweep` needs 3",
    ),
    "one batch for all runs": (
        lambda: trace(
            dbo.sweep(lambda _: METHOD, jnp.arange(3)), state=dbo.replicate(STATE, 3)
        ),
        "`batch` without `batch_axis=None` needs 3",
    ),
    # data
    "labels from 1": (
        lambda: D.distribute(DATASET._replace(labels=LABELS + 1)),
        "0 to 2",
    ),
    "one-hot labels": (lambda: D.split_evenly(np.eye(3)[LABELS], 2, 0), r"argmax\(1\)"),
    "arrays as a data set": (
        lambda: D.distribute((INPUTS, LABELS)),
        "must be a Dataset",
    ),
    "inputs without labels": (
        lambda: D.stack(INPUTS, LABELS[:5], [[0]]),
        r"\(12, 2\) in `inputs`, \(5,\) in `labels`",
    ),
    "a number of nodes as data": (lambda: dbo.tasks.hyper_cleaning(4), "distribute"),
    "samples of one node": (
        lambda: dbo.data.samplers.minibatches(jax.tree.map(lambda a: a[0], SAMPLES), 2),
        "same 2 axes",
    ),
    "a share as batch size": (
        lambda: dbo.data.samplers.minibatches(SAMPLES, 0.1),
        "positive integer.* of samples",
    ),
}


@pytest.mark.parametrize("mistake", WRONG)
def test_a_sentence_says_what_to_write(mistake):
    call, message = WRONG[mistake]
    with pytest.raises((ValueError, TypeError), match=message) as caught:
        call()
    assert type(caught.value) in (ValueError, TypeError)


def test_what_was_meant_works():
    def step(key, state, batch):
        return state + 1.0, state

    seen = []
    _, history = own(
        step,
        evaluate=lambda state: float(state),
        callbacks=lambda state, history: seen.append(len(history)),
    )
    assert (history["score"][-1], seen) == (2.0, [2])
    _, history = own(step, evaluate=lambda state: {"test": {"loss": state, "n": 3}})
    assert (history["test_loss"][-1], history["test_n"][-1]) == (2.0, 3.0)
    end, _ = run(step, jax.random.PRNGKey(0), Tensor([1.0]), Tensor([2.0]))
    assert end.tolist() == [3.0]
    assert METHOD.init(Tensor(X), np.asarray(Y)).x.shape == (4, 3)
    swept = dbo.sweep(lambda rate: soba(upper_step=rate), [0.1, 0.2], batch_axis=None)
    assert jax.eval_shape(swept.init, *dbo.replicate((X, Y), 2)).x.shape == (2, 4, 3)
    pairs = dbo.data.samplers.minibatches((INPUTS[None], LABELS[None]), 5)(KEY, 0)
    assert [leaf.shape for leaf in pairs] == [(1, 5, 2), (1, 5)]
    assert D.stack(INPUTS.tolist(), LABELS.tolist(), [[0], [1]]).labels.shape == (2, 1)
    assert len(D.split_evenly(LABELS.tolist(), 3, 7)) == 3
    assert dbo.tasks.coefficient_tuning(D.digits()).n == 10
    # A schedule may start at zero, and a step size may be traced.
    soba(upper_step=optax.linear_schedule(0.0, 0.1, 10))
    soba(upper_step=lambda count: 0.1 / (1 + count.astype(float)))
    jax.make_jaxpr(lambda rate: soba(upper_step=rate).step(KEY, STATE, BATCH)[0])(0.1)
    # Steps below zero would climb. They are NaN, so that a run stops.
    falls = as_optimizer(lambda count: 0.1 - 0.2 * count)
    _, after = falls.update(jnp.ones(()), falls.init(0.0))
    assert jnp.isnan(falls.update(jnp.ones(()), after)[0])

    @jax.vmap
    def moved(rate):
        traced = as_optimizer(rate)
        return traced.update(jnp.ones(()), traced.init(0.0))[0]

    np.testing.assert_array_equal(moved(jnp.array([0.5, -0.5])), [-0.5, np.nan])
