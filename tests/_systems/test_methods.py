"""What all methods have in common, their limits, and where they end."""

import inspect
import typing

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from tests.helpers import toys
from tests.reference.gossip import top_k_bytes

A, C, M, S = dbo.algorithms, dbo.channels, dbo.mixing, dbo.strategies
N, TASK = toys.N, toys.task()
RING, FULL = M.mixer(toys.graphs()["ring"]), M.mixer(toys.graphs()["complete"])
TOP = dbo.compressors.top_k(2)
GOSSIP = ("c2dfb", "sparkle", "d_soba", "ma_dsbo", "mdbo", "dsbo", "gdsbo")
SERVER = ("soba", "ma_soba", "c_soba", "cm_soba", "ef_soba")


def arguments(method):
    """All arguments, by whether they are required; also those passed on."""
    signature, settings = inspect.signature(method), {}
    if "settings" in signature.parameters:
        (passed,) = typing.get_args(typing.get_type_hints(method)["settings"])
        settings = dict.fromkeys(passed.__required_keys__, True)
        settings |= dict.fromkeys(passed.__optional_keys__, False)
    own = {
        name: argument.default is inspect.Parameter.empty
        for name, argument in signature.parameters.items()
        if name != "settings"
    }
    assert not own.keys() & settings.keys()
    return settings | own


def test_methods_share_their_arguments():
    required = {"problem", "channel", "upper_step", "lower_step"}
    shared = {"lower_channel", "linear_step", "oracle", "clip", "participants"}
    for name in GOSSIP + SERVER:
        taken = arguments(getattr(A, name))
        of_z = {"linear_step", "clip"} if name in ("dsbo", "mdbo", "gdsbo") else set()
        assert set(taken) & (required | shared) == required | shared - of_z
        needed = {argument for argument, needed in taken.items() if needed}
        # The systems build their own channels.
        assert needed == required - ({"channel"} if "compressor" in taken else set())


def test_penalty_methods_report_a_loss_that_can_be_compared():
    """y also descends the upper loss, so the loss at y is too small; z solves g."""
    task = dbo.tasks.worker_quadratic(n=3, d=4)
    full = C.exact(M.mixer(np.full((3, 3), 1 / 3)))
    steps = {"upper_step": 1e-3, "lower_step": 0.02}
    method = A.c2dfb(task.problem, channel=full, inner_steps=100, penalty=2.0, **steps)
    state, metrics = toys.run(method, task, 5)
    true = task.exact.value(state.x[0])
    np.testing.assert_allclose(metrics.hyperobjective[-1], true, rtol=1e-2)
    np.testing.assert_array_equal(metrics.upper, metrics.hyperobjective)
    soba = A.soba(task.problem, channel=C.server(), **steps)
    _, metrics = toys.run(soba, task, 5)
    np.testing.assert_array_equal(metrics.hyperobjective, metrics.upper)


def test_scalar_messages_are_unbiased_with_the_error_of_their_law():
    """Directions that all share, and directions of each node's own."""
    size, b, draws = 40, 5, 1000
    linear = dbo.Problem(lambda x, y, batch: batch @ y, lambda x, y, batch: jnp.sum(y))
    scalars = dbo.hypergradients.forward_scalars(
        linear, lambda key, x, y, batch: x, b, chunk=1
    )
    g, x = np.random.default_rng(0).normal(size=(N, size)), jnp.zeros((N, size))
    laws = {
        True: (C.server(), (size - 1) / b * (g.mean(0) ** 2).sum()),
        False: (FULL, (size - 1) / (N * b) * (g**2).sum(1).mean()),
    }
    for shared, (channel, law) in laws.items():
        method = A.fg2u(
            linear, channel=channel, upper_step=1.0, hyper=scalars, shared=shared
        )

        @jax.jit
        @jax.vmap
        def moved(key, method=method):
            return -method.step(key, method.init(x, x), jnp.asarray(g))[0].x[0]

        off = np.asarray(moved(jax.random.split(jax.random.key(1), draws))) - g.mean(0)
        errors = (off**2).sum(1)
        assert abs(errors.mean() - law) < 5 * errors.std() / draws**0.5
        assert (off.mean(0) ** 2).sum() < 2 * law / draws


def method(**settings):
    """C2DFB with three inner rounds, or other settings."""
    settings = {"lower_channel": C.choco(RING, TOP, 0.3), "inner_steps": 3} | settings
    steps = {"upper_step": 0.05, "lower_step": 0.04}
    return A.c2dfb(TASK.problem, channel=C.exact(RING), **steps | settings)


def test_one_trace_serves_all_steps_and_metrics_are_true():
    c2dfb, key = method(), jax.random.key(0)
    state = toys.start(TASK, c2dfb)
    step = jax.jit(chex.assert_max_traces(c2dfb.step, n=1), donate_argnums=1)
    for _ in range(4):
        state, metrics = step(key, state, TASK.batch)
    assert int(state.step) == 4
    upper = jax.vmap(TASK.problem.upper)(
        *c2dfb.solution(state), TASK.batch.upper
    ).mean()
    assert float(metrics.upper) == pytest.approx(float(upper))
    for level in "xyz":
        v = np.asarray(getattr(state, level))
        found = getattr(metrics.consensus, level)
        assert float(found) == pytest.approx(np.linalg.norm(v - v.mean(0)))
    direction = np.asarray(state.strategies["x"].direction).mean(0)
    assert float(metrics.hypergrad_norm) == pytest.approx(np.linalg.norm(direction))


def test_every_inner_round_gets_its_own_batch():
    c2dfb = method()
    state, step = toys.start(TASK, c2dfb), jax.jit(c2dfb.step)
    same = jax.tree.map(lambda leaf: jnp.stack([leaf] * 3), TASK.batch)
    doubled = jax.tree.map(lambda leaf: leaf.at[2].multiply(2.0), same)
    plain, _ = step(jax.random.key(0), state, TASK.batch)
    inner, other = (
        step(jax.random.key(0), state, dbo.InnerBatches(TASK.batch, rounds))[0]
        for rounds in (same, doubled)
    )
    chex.assert_trees_all_close(inner, plain, atol=1e-14)
    np.testing.assert_array_equal(other.x, inner.x)
    assert not np.allclose(other.y, inner.y)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:y is shared, but")  # the nodes have equal data
def test_estimators_keep_their_samples_and_doubts_inside_of_other_oracles():
    """With rate 1, `storm` gives the directions of the oracle inside."""
    problem = dbo.Problem(
        lambda x, y, b: jnp.sum((y - 1) ** 2), lambda x, y, b: jnp.sum((y - x * b) ** 2)
    )
    inner = dbo.hypergradients.descent(problem, optax.sgd(0.25), 3)
    few = dbo.hypergradients.cg(problem, max_steps=1, inner=inner)
    oracle = dbo.oracles.from_hypergradient(few)
    batch = dbo.InnerBatches(jnp.array([[1.0, 2.0]] * 2), 5 * jnp.ones((3, 2, 2)))
    x, y = jnp.ones((2, 2)), jnp.zeros((2, 2))
    ends = []
    for each in (oracle, dbo.oracles.storm(dbo.oracles.storm(oracle, 1.0), 1.0)):
        steps = {"channel": C.server(), "upper_step": 0.1, "lower_step": 1.0}
        method = A.soba(problem, oracle=each, **steps)
        state, metrics = jax.jit(method.step)(
            jax.random.key(0), method.init(x, y), batch
        )
        ends.append((state.x, state.y, metrics.ok, metrics.error))
    chex.assert_trees_all_close(*ends)
    np.testing.assert_allclose(ends[0][1], 5 * (1 - 0.5**3))


def test_no_setting_changes_the_types_of_a_state():
    """Settings in float64, variables in float32; averages of bfloat16 in float32."""
    steps = {"upper_step": 0.05, "lower_step": 0.04}
    wide = {k: jnp.asarray(step, jnp.float64) for k, step in steps.items()}
    server = {"channel": C.server(), "average": np.float64(1e-3), **wide}
    for dtype, made in (
        (jnp.float32, method(penalty=np.float64(10), **wide)),
        (jnp.float32, A.ma_dsbo(TASK.problem, channel=C.exact(RING), **wide)),
        (jnp.bfloat16, A.cm_soba(TASK.problem, **server)),
        (jnp.bfloat16, A.ef_soba(TASK.problem, **server)),
    ):
        x, y, batch = jax.tree.map(
            lambda leaf, to=dtype: leaf.astype(to), (TASK.x0, TASK.y0, TASK.batch)
        )
        state = jax.eval_shape(made.init, *dbo.replicate((x, y), N))
        after, _ = jax.eval_shape(made.step, jax.random.key(0), state, batch)
        chex.assert_trees_all_equal_shapes_and_dtypes(after, state)


def test_traffic_at_the_size_of_20_newsgroups():
    """Shapes alone: nothing of this size is allocated."""
    problem = dbo.Problem(
        lambda x, y, b: y.sum(), lambda x, y, b: (y**2).sum() + x.sum()
    )
    exact, top = C.exact(RING), dbo.compressors.top_k(0.2)
    d, classes = 130107, 20
    x = jax.ShapeDtypeStruct((N, d), jnp.float32)
    y = jax.ShapeDtypeStruct((N, d, classes), jnp.float32)
    short = 40 * top_k_bytes(int(0.2 * d * classes), d * classes, entry=4)
    for below, wanted in ((exact, 160 * d * classes), (C.choco(RING, top, 0.3), short)):
        sizes = {"channel": exact, "lower_channel": below, "upper_step": 0.1}
        c2dfb = A.c2dfb(problem, lower_step=0.1, **sizes)
        state = jax.eval_shape(c2dfb.init, x, y)
        _, metrics = jax.eval_shape(c2dfb.step, jax.random.key(0), state, None)
        assert metrics.traffic.message == 2 * 4 * d + wanted


def test_bad_parts_say_what_to_write():
    compose, phase, problem = A.compose, A.Phase, TASK.problem
    move = S.diffusion_cta(C.exact(RING), optax.sgd(0.1))
    oracle, every = dbo.oracles.soba(problem), {"x": move, "y": move, "z": move}
    scalars = dbo.hypergradients.forward_scalars(problem, lambda key, x, y, b: x, 2, 2)
    x, y = dbo.replicate((TASK.x0, TASK.y0), N)
    c2dfb, key = method(), jax.random.key(0)
    state = c2dfb.init(x, y)
    vector = problem._replace(lower=lambda x, y, batch: y**2)
    loop = compose(vector, oracle, phase(**every))
    start = loop.init(x, y)
    few = jax.tree.map(lambda leaf: leaf[:4], TASK.batch)
    twice = jax.tree.map(lambda leaf: jnp.stack([leaf] * 2), TASK.batch)
    rounds = dbo.InnerBatches(TASK.batch, twice)
    shared = {"channel": FULL, "upper_step": 0.1, "hyper": scalars}
    for call, kind, message in (
        (
            lambda: compose(problem, oracle, phase(x=move)),
            ValueError,
            "strategy in exactly one phase",
        ),
        (lambda: compose(problem, None, phase(**every)), TypeError, "an Oracle"),
        (lambda: method(participants=3), ValueError, "Leave out `participants`"),
        (lambda: method(upper_step=0.0), ValueError, "step size` must be > 0; got 0"),
        (lambda: method(upper_step="0.1"), TypeError, "a schedule or an optax"),
        (lambda: method(inner_steps=0), ValueError, "positive integer.* of rounds"),
        (lambda: method(upper_rule=1), TypeError, "unexpected keyword"),
        (lambda: A.fg2u(problem, **shared), TypeError, "`channel` must be a Channel"),
        (
            lambda: A.fg2u(problem, **shared | {"channel": RING, "shared": False}),
            ValueError,
            r"drift apart.*1 / n\)\)`",
        ),
        (
            lambda: A.mdbo(
                problem,
                channel=C.exact(RING),
                upper_step=1,
                lower_step=1,
                oracle=oracle,
            ),
            ValueError,
            "z is not sent here",
        ),
        (lambda: c2dfb.init(x.astype(int), y), ValueError, r"`x` must hold .*int"),
        (
            lambda: c2dfb.init(x[:3], y),
            ValueError,
            "`x and y` needs equally many nodes on axis 0",
        ),
        (lambda: c2dfb.init(x[0, 0], y), ValueError, "nodes on axis 0"),
        (lambda: c2dfb.step(key, (), TASK.batch), TypeError, "must be a BilevelState"),
        (lambda: c2dfb.step(key, state, few), ValueError, "`batch` needs 8 nodes"),
        (lambda: c2dfb.step(key, state, rounds), ValueError, "3 rounds.* got 2"),
        (lambda: loop.step(key, start, TASK.batch), ValueError, "a float scalar"),
    ):
        with pytest.raises(kind, match=message):
            call()


def test_schedules_continue_when_strategies_restart():
    """MA-DSBO starts the trackers of z anew in each step, but not its schedule."""
    steps = {
        "upper_step": 0.01,
        "lower_step": 0.01,
        "linear_step": lambda t: 0.1 / (1 + t),
    }
    rounds = {"inner_steps": 1, "linear_steps": 2}
    method = A.ma_dsbo(TASK.problem, channel=C.exact(RING), **steps, **rounds)
    state, _ = toys.run(method, TASK, 3)
    counts = jax.tree.leaves(state.strategies["z"].optimizer)
    assert [count.tolist() for count in counts] == [[6] * N]
    ends = []  # three steps of x are six rounds of z
    for steps["linear_step"] in (0.1, lambda t: jnp.where(t < 3, 0.1, 0.0)):
        method = A.ma_dsbo(TASK.problem, channel=C.exact(RING), **steps, **rounds)
        ends.append(toys.run(method, TASK, 3)[0].x)
    np.testing.assert_array_equal(*ends)
