"""Gradients through training against plain unrolled code and closed forms."""

import functools
import sys

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._applications import metagradients as metagradients

T, N, SIZE = 30, 300, 50
RATE, WEIGHT, DEPTH = 0.2, 1.3, 37


@functools.cache
def digits():
    from sklearn.datasets import load_digits

    inputs, labels = load_digits(return_X_y=True)
    data = {"image": inputs / 16, "label": labels.astype(np.int32)}
    return jax.tree.map(lambda a: a[:N], data), jax.tree.map(lambda a: a[N:340], data)


def start():
    keys = jax.random.split(jax.random.key(0))
    shapes = {"hidden": (64, 8), "out": (8, 10)}
    return {
        name: jax.random.normal(key, shape) / 8
        for key, (name, shape) in zip(keys, shapes.items(), strict=True)
    }


def losses(params, data):
    logits = jnp.tanh(data["image"] @ params["hidden"]) @ params["out"]
    return optax.softmax_cross_entropy_with_integer_labels(logits, data["label"])


def metric(params):
    return losses(params, digits()[1]).mean()


def unrolled(optimizer, batches):
    """The same training as one plain program."""
    rows = [batches.batch_at(step) for step in range(T)]
    rows = jax.tree.map(lambda *rows: np.stack(rows), *rows)

    def loss(params, weights, batch):
        return jnp.mean(weights[batch.index] * losses(params, batch.data))

    def run(weights, params):
        def step(state, batch):
            params, memory = state
            slope = jax.grad(loss)(params, weights, batch)
            updates, memory = optimizer.update(slope, memory, params)
            return (optax.apply_updates(params, updates), memory), None

        state = params, optimizer.init(params)
        return metric(jax.lax.scan(step, state, rows)[0][0])

    return run


MOMENTUM, ADAM = optax.sgd(0.3, momentum=0.9), optax.adam(0.01, eps_root=1e-8)


@pytest.mark.slow
def test_gradients_are_those_of_plain_code(tmp_path):
    optimizer, segments = ADAM, (7, 3)
    batches, weights = dbo.epochs(digits()[0], SIZE, epochs=5), jnp.ones(N)
    problem = dbo.Problem(lambda x, y, batch: metric(y), dbo.weighted(losses))
    rows = [batches.batch_at(step) for step in range(T)]
    rounds = jax.tree.map(lambda *rows: np.stack(rows), *rows)
    nested = dbo.hypergradients.nested(
        problem, dbo.hypergradients.descent(problem, optimizer, T)
    )

    @jax.jit
    def plain(weights, params):
        batch = dbo.InnerBatches(None, rounds)
        found = nested.estimate(jax.random.key(0), weights, params, (), batch)[0]
        return found, jax.grad(unrolled(optimizer, batches), (0, 1))(weights, params)

    other, expected = plain(weights, start())
    close = functools.partial(chex.assert_trees_all_close, rtol=1e-12, atol=1e-16)
    close(other, expected[0])
    for segment in segments:
        folder = tmp_path if segment == segments[-1] else None
        loss = dbo.weighted(losses, parts=2)
        train = dbo.training(loss, optimizer, batches, segment=segment, folder=folder)
        found = jax.grad(lambda w, p, run=train: metric(run(w, p)), (0, 1))
        close(found(weights, start()), expected)
    assert not list(tmp_path.iterdir())


def test_influence_is_the_jacobian_and_zero_for_samples_never_drawn():
    batches = dbo.epochs(digits()[0], SIZE, epochs=1)
    train = dbo.training(dbo.weighted(losses), optax.sgd(0.3), batches, steps=4)
    weights, some = jnp.ones(N), jax.tree.map(lambda a: a[:5], digits()[1])

    def metrics(params):
        return losses(params, some)

    scores = dbo.influence(train, metrics, weights, start(), chunk=3)
    mean = jax.grad(lambda w: metrics(train(w, start())).mean())(weights)
    assert scores.shape == (5, N)
    np.testing.assert_allclose(scores.mean(0), mean, atol=1e-14)
    drawn = np.concatenate([batches.batch_at(step).index for step in range(4)])
    np.testing.assert_array_equal(scores.any(0), np.isin(np.arange(N), drawn))


def quadratic(x, y, batch):
    return x * (y - 1) ** 2 / 2


def no_batch(step):
    return None


def test_closed_form_of_a_quadratic():
    # y_T = 1 - (1 - a x)^T
    train = dbo.training(quadratic, optax.sgd(RATE), no_batch, steps=DEPTH)
    end, back = jax.vjp(train, WEIGHT, 0.0)
    factor, one = 1 - RATE * WEIGHT, jnp.ones(())
    expected = 1 - factor**DEPTH, RATE * DEPTH * factor ** (DEPTH - 1)
    for _ in range(2):  # the same cotangent, although its memory is used again
        np.testing.assert_allclose((end, back(one)[0]), expected, rtol=1e-12)


def test_a_schedule_and_a_learned_start():
    """Rates are used in order, and x may set the optimiser's first memory."""

    def optimizer(x):
        return optax.sgd(lambda step: x["rate"][step])

    def loss(x, y, batch):
        return quadratic(1.0, y, batch)

    train = dbo.training(loss, optimizer, no_batch, steps=5, segment=2)
    rates = np.array([0.5, 0.2, 0.1, 0.3, 0.4])
    slope, first = jax.grad(train, (0, 1))({"rate": rates}, 0.0)
    rest = np.prod(1 - rates)
    np.testing.assert_allclose(slope["rate"], rest / (1 - rates), rtol=1e-12)
    np.testing.assert_allclose(first, rest, rtol=1e-12)


@pytest.mark.parametrize("kind", [float, jnp.asarray, np.asarray])
def test_each_call_reads_present_values(kind):
    def loss(x, y, batch):
        return factor * x * (y - 1) ** 2 / 2

    train = dbo.training(loss, optax.sgd(0.5), lambda step: None, steps=2)
    for value in (1.0, 1.0, 0.5):
        factor = kind(value)
        # y = 1 - (1 - factor x / 2)^2 after two steps
        y, slope = jax.value_and_grad(train)(1.0, 0.0)
        np.testing.assert_allclose(y, 1 - (1 - value / 2) ** 2, rtol=1e-6)
        np.testing.assert_allclose(slope, value * (1 - value / 2), rtol=1e-6)


def test_each_call_reads_present_derivative_rules():
    @jax.custom_vjp
    def scaled_back(x):
        return x

    # The steps differentiate by y alone, so their programs do not contain this rule.
    scaled_back.defvjp(lambda x: (x, None), lambda _, g: (factor * g,))

    def loss(x, y, batch):
        return scaled_back(x) * (y - 1) ** 2 / 2

    train = dbo.training(loss, optax.sgd(0.5), lambda step: None, steps=2)
    for factor in (1.0, 3.0):
        np.testing.assert_allclose(jax.grad(train)(1.0, 0.0), factor / 2, rtol=1e-6)


def test_each_call_reads_the_present_optimiser_and_its_rules():
    rate = jax.custom_jvp(lambda x: x)
    rate.defjvp(lambda x, dx: (x[0], factor * dx[0]))
    makers = lambda x: optax.sgd(rate(x)), lambda x: optax.sgd(factor * x)
    for make in makers:
        train = dbo.training(lambda x, y, batch: -y, make, lambda step: None, steps=2)
        for factor in (1.0, 3.0):
            np.testing.assert_allclose(jax.grad(train)(1.0, 0.0), 2 * factor)


def test_settings_of_the_optimiser_may_stop_gradients():
    """Only its steps must not; `jax.nn.logsumexp` stops one, for example."""

    def make(x):
        return optax.sgd(x * jax.lax.stop_gradient(x))

    train = dbo.training(lambda x, y, batch: -y, make, lambda step: None, steps=2)
    assert jax.grad(train)(3.0, 0.0) == 6


def test_an_interrupted_run_continues_from_its_states(tmp_path, monkeypatch):
    module, advanced = metagradients.replay, []
    functions = module.functions

    def counted(*settings):
        *others, advance, pull = functions(*settings)

        def one_more(*args):
            advanced.append(1)
            return advance(*args)

        one_more.read, one_more.f = advance.read, advance.f
        return *others, one_more, pull

    def make(batches, folder=tmp_path):
        def loss(x, y, batch):
            return quadratic(x, y, None) * batch

        rate = optax.sgd(RATE, momentum=0.5)
        return dbo.training(loss, rate, batches, steps=20, segment=5, folder=folder)

    monkeypatch.setattr(module, "functions", counted)
    # Data that change from step 7 on do not belong to the state of step 10.
    for batches, segments in ((np.sin, 2), (lambda step: np.sin(min(step, 7)), 3)):

        def killed(step):
            if step == 17:
                raise KeyboardInterrupt
            return np.sin(step)

        with pytest.raises(KeyboardInterrupt):
            jax.grad(make(killed))(WEIGHT, 0.0)
        assert len(list(tmp_path.iterdir())) == 3  # of steps 0, 5 and 10
        advanced.clear()
        found = jax.value_and_grad(make(batches))(WEIGHT, 0.0)
        assert len(advanced) == segments
        assert found == jax.value_and_grad(make(batches, None))(WEIGHT, 0.0)
        assert len(list(tmp_path.iterdir())) == segments - 2  # the useless state


@pytest.mark.parametrize("large", [False, True])
def test_an_interrupted_backward_pass_goes_on(large, tmp_path, monkeypatch):
    """Large models are replayed one step at a time, with the same result."""
    loop, replay = (
        sys.modules[f"{metagradients.__name__}.{n}"] for n in ("training", "replay")
    )
    monkeypatch.setattr(loop, "_LARGE", 0 if large else 2**28)
    loads = []

    def batches(step):
        if len(loads) == kill:
            raise KeyboardInterrupt
        loads.append(step)
        return np.cos(step)

    def loss(x, y, batch):
        return jnp.sum(quadratic(x, y, None) * batch)

    def scores(folder):
        train = dbo.training(loss, ADAM, batches, 20, segment=5, folder=folder)
        return dbo.influence(train, lambda y: y**2, WEIGHT, jnp.arange(3.0))

    kill = None
    expected = scores(None)
    whole = len(loads)
    loads.clear()
    kill = whole - 5  # amid the last segment of the backward pass
    with pytest.raises(KeyboardInterrupt):
        scores(tmp_path)
    loads.clear()
    kill, passes = None, []
    segment = replay._segment
    monkeypatch.setattr(
        replay, "_segment", lambda *args: passes.append(1) or segment(*args)
    )
    np.testing.assert_allclose(scores(tmp_path), expected, rtol=1e-13)
    assert len(passes) == 1
    assert not list(tmp_path.iterdir())


def test_sharded_parameters_stay_where_they_are():
    """Also if they are large, and replayed one step at a time."""
    mesh = dbo.mesh(8)
    placed = jax.device_put(jnp.arange(8.0), jax.NamedSharding(mesh, jax.P("nodes")))

    def loss(x, y, batch):
        return jnp.sum(quadratic(x, y, None)) * batch

    def scores(params):
        train = dbo.training(loss, ADAM, np.cos, steps=6, segment=3)
        end, pull = jax.vjp(train, WEIGHT, params)
        return end, pull(end)

    for limit in (0, 2**28):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys.modules[dbo.training.__module__], "_LARGE", limit)
            found = scores(placed)
        chex.assert_trees_all_close(found, scores(jnp.arange(8.0)), atol=1e-13)
        for leaf in (found[0], found[1][1]):
            assert leaf.sharding.is_equivalent_to(placed.sharding, 1)


def test_each_token_has_a_weight():
    """Scores of the tokens of a text add up to that of the text."""
    texts = {"token": np.random.default_rng(0).normal(size=(12, 3))}
    batches = dbo.epochs(texts, batch_size=4, epochs=2)

    def of_tokens(params, data):
        return (params - data["token"]) ** 2

    def of_texts(params, data):
        return of_tokens(params, data).sum(1)

    def score(losses, weights):
        train = dbo.training(dbo.weighted(losses), optax.sgd(0.1), batches)
        return dbo.influence(train, jnp.atleast_1d, weights, 0.5)

    tokens, whole = score(of_tokens, jnp.ones((12, 3))), score(of_texts, jnp.ones(12))
    np.testing.assert_allclose(tokens.sum(-1), whole, rtol=1e-12)


def test_tracin_is_the_product_of_gradients():
    data, tests = digits()
    some = jax.tree.map(lambda a: a[:7], data)

    def metrics(params):
        return losses(params, jax.tree.map(lambda a: a[:2], tests))

    found = dbo.tracin(losses, metrics, [start(), start()], some, batch_size=4)
    a, b = (
        np.concatenate(
            [leaf.reshape(len(leaf), -1) for leaf in jax.tree.leaves(slope)], 1
        )
        for slope in map(
            lambda f: jax.jacrev(f)(start()), (metrics, lambda p: losses(p, some))
        )
    )
    np.testing.assert_allclose(found, -2 * a @ b.T, rtol=1e-12)


def test_what_a_run_costs_is_told_before():
    batches = dbo.epochs(digits()[0], SIZE, epochs=5)
    train = dbo.training(dbo.weighted(losses), ADAM, batches)
    one, many = (train.cost(jnp.ones(N), start(), tests) for tests in (1, 8))
    assert one.memory < many.memory
    ratios = [cost.scores / cost.training for cost in (one, many)]
    assert 1 < ratios[0] < ratios[1]
    states = 3 * sum(leaf.nbytes for leaf in jax.tree.leaves(start()))  # of Adam
    assert 5 * states <= one.stored < 6 * states  # five segments
    assert str(one).startswith("Training takes ")


def shuffled():
    generator = np.random.default_rng(0)
    return lambda step: generator.normal()


def test_batches_that_do_not_repeat():
    def loss(x, y, batch):
        return x * (y - batch) ** 2

    train = dbo.training(loss, optax.sgd(0.1), shuffled(), steps=30, segment=10)
    message = r"Steps 20 to 29 did not repeat: `batches\(step\)` must be deterministic"
    with pytest.raises(ValueError, match=message):
        jax.grad(train)(1.0, 0.0)
    # Nearly the same batches are refused as well.
    noise = shuffled()
    train = dbo.training(
        loss, optax.sgd(0.1), lambda step: step + 1e-9 * noise(step), 30, segment=10
    )
    with pytest.raises(ValueError, match="the same batch for the same step"):
        jax.grad(train)(1.0, 0.0)

    def own_noise(x, y, batch):
        drawn = jax.pure_callback(lambda: np.asarray(noise(0)), jnp.zeros(()))
        return x * (y - drawn) ** 2

    train = dbo.training(own_noise, optax.sgd(0.1), no_batch, steps=30, segment=10)
    with pytest.raises(ValueError, match=r"differ by \d+% .*`loss` must be determin"):
        jax.grad(train)(1.0, 0.0)


def test_derivatives_that_are_not_finite():
    def loss(x, y, batch):
        return x * (y[0] - 1) ** 2 + jnp.abs(y[1]) ** 1.5  # no curvature at 0

    train = dbo.training(loss, optax.sgd(0.1), no_batch, steps=20, segment=10)
    message = "not finite in steps 10 to 19. With Adam, set `eps_root=1e-8`"
    with pytest.raises(ValueError, match=message):
        jax.jacrev(lambda x: train(x, jnp.zeros(2)))(1.0)
    diverging = dbo.training(loss, optax.sgd(1e3), no_batch, steps=400)
    assert not jnp.isfinite(diverging(1.0, jnp.zeros(2))).all()
    with pytest.raises(ValueError, match="If training diverged, lower"):
        jax.grad(lambda x: diverging(x, jnp.zeros(2))[0])(1.0)


def test_what_a_loss_reads_may_change_between_calls():
    """So may the memory in which batches arrive."""
    ridge, buffer = [1.0], np.zeros(1)

    def batch_at(step):
        buffer[:] = step
        return buffer

    def loss(x, y, batch):
        return x * (y - batch[0]) ** 2 + ridge[0] * y**2

    train = dbo.training(loss, optax.sgd(0.1), batch_at, steps=9)
    for value in (1.0, 2.0):
        ridge[0], y = value, 0.5
        for step in range(9):
            y -= 0.2 * (y - step + value * y)
        np.testing.assert_allclose(train(1.0, 0.5), y)
    schedule = optax.sgd(lambda step: ridge[0])
    train = dbo.training(lambda x, y, batch: x * y, schedule, no_batch, steps=1)
    for ridge[0] in (1.0, 2.0):
        assert train(1.0, 0.0) == -ridge[0]


def toy(loss=quadratic, optimizer=MOMENTUM, batches=no_batch, **options):
    return dbo.training(loss, optimizer, batches, **{"steps": 2} | options)


PAIRS = dbo.epochs(np.arange(4.0), 2, epochs=1)
REFUSED = {
    "iterator": (
        lambda: toy(batches=iter([1])),
        r"backward pass. Write `batches\(step\)`, or `dbo.epochs",
    ),
    "no steps": (lambda: toy(steps=None), "`steps` must be a positive integer"),
    "jit": (
        lambda: jax.jit(toy())(1.0, 0.0),
        "Call it outside `jax.jit`; for short runs on the device use "
        "`dbo.hypergradients.nested`",
    ),
    "vmap": (lambda: jax.vmap(toy(), (0, None))(np.ones(2), 0.0), "`jax.vmap` and"),
    "second order": (lambda: jax.hessian(toy())(1.0, 0.0), "second order are not"),
    "closure": (
        lambda: jax.grad(lambda a: toy(lambda x, y, b: a * y**2)(1.0, 1.0))(2.0),
        "Pass it in `x`",
    ),
    "rate": (
        lambda: jax.grad(lambda a: toy(optimizer=optax.sgd(a))(1.0, 1.0))(2.0),
        "Pass it in `x`",
    ),
    "traced batches": (
        lambda: jax.grad(lambda a: toy(batches=lambda step: a)(1.0, 1.0))(2.0),
        "Pass it in `x`",
    ),
    "signs": (
        lambda: jax.grad(toy(optimizer=optax.lion(0.1)))(1.0, 0.0),
        "step has no useful derivative",
    ),
    "nan metrics": (
        lambda: dbo.influence(toy(), lambda y: jnp.sqrt(y - 9)[None], 1.0, 0.0),
        "must be finite",
    ),
    "short floats": (lambda: toy()(1.0, jnp.bfloat16(0)), "train in float32"),
    "integers": (lambda: toy()(1, 0.0), "`x` must be floating point"),
    "integer params": (lambda: toy()(1.0, 0), "Keep other arrays outside"),
    "vector loss": (
        lambda: toy(lambda x, y, batch: jnp.ones(3) * y)(1.0, 0.0),
        "must return a scalar; for one loss per sample write `dbo.weighted",
    ),
    "mean loss": (
        lambda: toy(dbo.weighted(lambda y, data: y), batches=PAIRS)(np.ones(4), 0.0),
        r"must return one loss per sample, shape \(2,\), and .* got \(\)",
    ),
    "column of losses": (
        lambda: toy(dbo.weighted(lambda y, data: y * data[:, None]), batches=PAIRS)(
            np.ones(4), 0.0
        ),
        r"one loss per sample, shape \(2,\), and .* got \(2, 1\)",
    ),
    "no positions": (
        lambda: toy(dbo.weighted(lambda y, data: y))(np.ones(4), 0.0),
        "`batch` must be a Sampled",
    ),
    "few weights": (
        lambda: dbo.influence(
            toy(dbo.weighted(lambda y, data: y * data), batches=PAIRS),
            jnp.atleast_1d,
            np.ones(2),
            0.0,
        ),
        r"\(4,\) in `data`, \(2,\) in `weights`",
    ),
    "uneven parts": (
        lambda: toy(dbo.weighted(lambda y, data: y * data, parts=3), batches=PAIRS)(
            np.ones(4), 0.0
        ),
        r"`parts` must divide the batch size; got 3 and \(2,\)",
    ),
    "column of weights": (
        lambda: toy(dbo.weighted(lambda y, data: y * data), batches=PAIRS)(
            np.ones((4, 1)), 0.0
        ),
        r"`weights` have shape \(n,\); got \(2,\) and \(4, 1\)",
    ),
    "column of groups": (
        lambda: dbo.weighted(lambda y, data: y * data, np.zeros((4, 1), int)),
        r"`groups` must have shape \(n,\); got \(4, 1\)",
    ),
    "ragged data": (
        lambda: dbo.epochs([np.ones(2), np.ones(1)], 1, 1),
        "same number of samples on axis 0; got",
    ),
    "large batches": (lambda: dbo.epochs(np.ones(3), 4, 1), "axis 0, at least 4"),
    "few batches": (lambda: toy(batches=lambda t: jnp.ones(1)[t])(1.0, 0.0), "beyond"),
    "empty slices": (
        lambda: toy(batches=lambda t: np.ones(4)[4 * t : 4 * t + 4])(1.0, 0.0),
        "step 1 is beyond the data",
    ),
    "all samples": (
        lambda: dbo.retrain_check(
            toy(), abs, np.ones((1, 4)), np.ones(4), 0.0, drop=1.0
        ),
        "leaves out all 4 samples. The integer 1 leaves",
    ),
    "segments": (lambda: toy(segment=-1), "`segment` must be a positive integer"),
    "few runs": (
        lambda: dbo.retrain_check(toy(), abs, np.ones((1, 4)), np.ones(4), 0.0, runs=2),
        "3 runs or more",
    ),
    "one metric": (
        lambda: dbo.influence(toy(), lambda params: params, 1.0, 0.0),
        r"one value per test, shape \(tests,\); got \(\)",
    ),
}


@pytest.mark.parametrize(("call", "message"), REFUSED.values(), ids=REFUSED)
def test_refused(call, message):
    with pytest.raises((ValueError, TypeError), match=message):
        call()


def test_samples_without_a_weight_make_the_loss_nan():
    batch = dbo.Sampled(np.array([0, 3]), np.ones(2))
    for weights, groups in (
        (3, None),
        (2, [0, 1, 1, 2]),
        (3, [0, 1]),
        (3, [0, 1, 1, -1]),
    ):
        loss = dbo.weighted(lambda params, data: data, groups)
        assert jnp.isnan(loss(jnp.ones(weights), None, batch))


def test_rank_correlation_of_useless_scores():
    """Scores of the wrong sign, and constant ones."""
    data = np.random.default_rng(0).normal(size=8)
    batches = dbo.epochs(data, batch_size=8, epochs=1)
    train = dbo.training(
        dbo.weighted(lambda y, data: (y - data) ** 2), optax.sgd(0.1), batches
    )

    def metrics(params):
        return jnp.stack([params, -params])

    weights = np.ones(8)
    scores = dbo.influence(train, metrics, weights, 0.0)
    for scale, expected in ((1, 1), (-1, -1), (0, 0)):
        check = dbo.retrain_check(
            train, metrics, scale * scores, weights, 0.0, drop=2, runs=5
        )
        assert check.correlation == expected
        assert check.error == 0
    assert check.retrained.shape == (5, 2)
    lost = dbo.retrain_check(train, metrics, scores * np.nan, weights, 0.0, runs=3)
    assert np.isnan(lost.correlation)
    one = dbo.retrain_check(train, lambda y: y[None], scores[:1], weights, 0.0, runs=3)
    assert np.isnan(one.error)  # it would be zero


def test_scores_that_are_all_zero_come_with_a_warning():
    with pytest.warns(UserWarning, match="All scores are zero"):
        dbo.influence(toy(), lambda y: jnp.sign(y)[None], 1.0, 0.0)
