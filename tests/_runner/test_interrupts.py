"""An interrupt keeps the state and the history, from which a run continues."""

import copy
import pickle
import signal
import threading
import time

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo

KEY = jax.random.key(0)


@pytest.fixture(autouse=True)
def default_handler():
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


def walk(key, state, batch):
    state = 0.9 * state + batch + jax.random.normal(key, (3,))
    return state, {"loss": state @ state, "traffic": dbo.Traffic(12, 24, 1)}


def sampler(key, step):
    return jax.random.normal(jax.random.fold_in(key, step), (3,))


def pressing(at, times=1):
    def press(state, history):
        for _ in range(times * (len(history) == at)):
            signal.raise_signal(signal.SIGINT)
        return {"seen": len(history)}

    return press


def stopped(*args, **options):
    with pytest.raises(KeyboardInterrupt) as caught:
        dbo.run(*args, **options)
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    return caught.value


@pytest.mark.parametrize("options", [{"donate": True}, {"seeds": 2, "measure": 3}])
def test_continuing_gives_the_bits_of_an_uninterrupted_run(options):
    def given(state=None):
        return walk, KEY, jnp.ones(3) if state is None else state, sampler, 45

    options = options | {"every": 10}
    end, whole = dbo.run(*given(), callbacks=[pressing(-1)], **options)
    stop = stopped(*given(), callbacks=[pressing(20)], **options)
    assert "after step 20 of 45" in str(stop)
    assert stop.history["seen"][-1] == 20  # the callbacks have finished
    options |= {"callbacks": [pressing(-1)], "resume": stop.history}
    state, history = dbo.run(*given(stop.state), **options)
    np.testing.assert_array_equal(state, end)
    assert (list(history), len(stop.history)) == (list(whole), 20)
    for name in set(whole) - {"seconds"}:
        np.testing.assert_array_equal(history[name], whole[name])


def test_seeds_of_a_method_with_joined_variables_continue():
    def loss(x, y, batch):
        return jnp.sum((y["a"] - batch) ** 2) + jnp.sum((y["b"] - x) ** 2)

    problem = dbo.Problem(loss, loss)
    method = dbo.algorithms.c_soba(problem, upper_step=0.1, lower_step=0.1)
    start = method.init(jnp.zeros(3), {"a": jnp.ones((3, 2)), "b": jnp.ones(3)})
    state, history = dbo.run(method, KEY, start, sampler, 4, seeds=2)
    end, _ = dbo.run(method, KEY, state, sampler, 9, seeds=2, resume=history)
    whole, _ = dbo.run(method, KEY, start, sampler, 9, seeds=2)
    jax.tree.map(np.testing.assert_array_equal, end, whole)


@pytest.mark.parametrize("times", [1, 2])
def test_the_running_chunk_finishes_unless_a_second_interrupt_comes(times, capsys):
    main = threading.main_thread().ident

    def on_host(count):
        for _ in range(times * (count == 12)):
            signal.pthread_kill(main, signal.SIGINT)
            time.sleep(0.3)  # signals that are not handled in between count as one
        return count

    def step(key, state, batch):
        count = jax.pure_callback(on_host, jax.typeof(state[0]), state[0])
        return state.at[0].set(count + 1), {}

    stop = stopped(step, KEY, jnp.zeros(2), None, 50, every=10, evaluate=lambda _: 0)
    assert "Stopping after step 20." in capsys.readouterr().err
    if times == 1:
        assert stop.state[0] == len(stop.history) == 20
    else:
        assert (stop.state, len(stop.history)) == (None, 10)


def test_outside_of_a_chunk_the_state_is_kept_at_once():
    def loader(step):
        if step == 15:
            signal.raise_signal(signal.SIGINT)
        return np.ones(3)

    stop = stopped(walk, KEY, jnp.ones(3), dbo.from_host(loader), 30, every=10)
    state, _ = dbo.run(walk, KEY, jnp.ones(3), dbo.from_host(loader), 10, every=10)
    np.testing.assert_array_equal(stop.state, state)
    twice = {"every": 10, "callbacks": [pressing(10, times=2)]}
    stop = stopped(walk, KEY, jnp.ones(3), sampler, 30, **twice)
    assert ("seen" in stop.history, stop.state.shape) == (False, (3,))


def test_the_last_chunk_reaches_the_checkpoint(tmp_path):
    given = walk, KEY, jnp.ones(3), sampler, 30
    options = {"every": 10, "checkpoint": tmp_path}
    stop = stopped(*given, callbacks=[pressing(20)], **options)
    assert "Repeat the call" in str(stop)
    assert len((tmp_path / "history.csv").read_text().splitlines()) == 21
    with pytest.raises(ValueError, match="Omit `resume`"):
        dbo.run(*given, resume=stop.history, **options)
    with pytest.raises(ValueError, match="include the 20"):
        dbo.run(*given[:4], 10, resume=stop.history)
    with pytest.raises(ValueError, match="a row for each step"):
        dbo.run(*given, resume=stop.history.evaluated())
    with pytest.raises(ValueError, match="measure=1"):
        dbo.run(*given, resume=stop.history, measure=2)


def test_resume_needs_the_key_and_the_state_of_its_history():
    start = jnp.ones(3)
    stop = stopped(walk, KEY, start, sampler, 30, every=10, callbacks=[pressing(20)])
    later, history = dbo.run(walk, KEY, stop.state, sampler, 30, resume=stop.history)
    for key, state, earlier, message in (
        (KEY, start, stop.history, "not the state after the 20 steps"),
        (KEY, later, stop.history, "not the state after the 20 steps"),
        (KEY, stop.state, history, "not the state after the 30 steps"),
        (jax.random.key(1), later, history, "another `key`"),
        (KEY, None, history, "`state` is None"),
    ):
        with pytest.raises(ValueError, match=message):
            dbo.run(walk, key, state, sampler, 40, resume=earlier)


def test_other_handlers_and_threads_are_left_alone():
    given, calls = (walk, KEY, jnp.ones(3), sampler, 30), []
    thread = threading.Thread(target=lambda: calls.append(len(dbo.run(*given)[1])))
    thread.start()
    thread.join()
    signal.signal(signal.SIGINT, lambda *_: calls.append("own"))
    _, history = dbo.run(*given, every=10, callbacks=[pressing(20)])
    assert (calls, len(history)) == ([30, "own"], 30)


def test_a_run_that_resumes_in_the_handler_stops_again_and_repeats_no_callback():
    seen = []

    def press(state, history):
        seen.append(len(history))
        signal.raise_signal(signal.SIGINT)
        if len(history) == 20:
            raise dbo.Stop

    options = {"every": 10, "callbacks": [press]}
    try:
        dbo.run(walk, KEY, jnp.ones(3), sampler, 50, **options)
    except KeyboardInterrupt as first:
        stop = stopped(
            walk, KEY, first.state, sampler, 50, resume=first.history, **options
        )
    _, history = dbo.run(walk, KEY, stop.state, sampler, 50, resume=stop.history)
    assert (seen, len(history)) == ([10, 20], 20)  # the `Stop` is not lost


@pytest.mark.parametrize("options", [{}, {"seeds": 2, "donate": True}])
def test_callbacks_first_see_the_state_of_a_stored_history(options):
    def program(state, steps, resume=True):
        rate, seen = [1.0], []

        def halve(state, history):
            rate[0] = 0.5 ** (len(history) // 2)
            seen.append(len(history))

        def step(key, state, batch):
            return state + rate[0], {"sum": state}

        own = options | {"every": 2, "callbacks": [halve], "evaluate": float}
        return *dbo.run(
            step, KEY, np.array(state), (), steps, resume=resume, **own
        ), seen

    state, history, _ = program(0.0, 4)
    last, whole, seen = program(state, 6, pickle.loads(pickle.dumps(history)))
    assert seen == [4, 6]
    np.testing.assert_array_equal(last, 3.5)
    np.testing.assert_array_equal(whole["score"], program(0.0, 6)[1]["score"])
    for kept in history, copy.copy(history), copy.deepcopy(history):
        assert program(state, 6, kept)[2] == [6]
