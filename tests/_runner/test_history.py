"""Histories as pandas and TensorBoard read them."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo


def step(key, state, batch):
    state = state + jax.random.normal(key)
    return state, {"loss": state, "pair": jnp.stack([state, -state])}


def test_frames_and_tensorboard_have_each_seed_and_their_statistics(key, tmp_path):
    for module in ("pandas", "tensorboardX"):
        pytest.importorskip(module)
    reader = pytest.importorskip(
        "tensorboard.backend.event_processing.event_accumulator"
    )
    log = [dbo.log_tensorboard(tmp_path / "logs")]

    def run(steps):
        more = {"every": 2, "seeds": 3, "callbacks": log, "evaluate": lambda s: 2 * s}
        return dbo.run(step, key, 0.0, None, steps, **more)[1]

    run(6)
    history = run(4)
    loss, frame, summary = history["loss"], history.to_frame(), history.over_seeds()
    for name, column in {"loss": loss, "pair[1]": -loss}.items():
        wide = frame.pivot(index="step", columns="seed", values=name)
        np.testing.assert_array_equal(wide, column)
    np.testing.assert_allclose(summary["loss"], frame.groupby("step").loss.mean())
    np.testing.assert_allclose(summary["loss_std"], frame.groupby("step").loss.std())
    scored = history.evaluated().to_frame()
    np.testing.assert_allclose(scored.score, 2 * loss[1::2].T.ravel())

    events = reader.EventAccumulator(str(tmp_path / "logs")).Reload()
    for tag, column in {"loss/mean": "loss", "loss/std": "loss_std"}.items():
        assert [event.step for event in events.Scalars(tag)] == [2, 4]
        values = [event.value for event in events.Scalars(tag)]
        np.testing.assert_allclose(values, summary[column][1::2], rtol=1e-6)


def test_a_loss_that_blew_up_in_the_first_steps_is_a_problem():
    def problems(first, later):
        return dbo.History(
            {"step": np.arange(1, 51), "loss": np.r_[first, later]}
        ).problems()

    (said,) = problems(2.4, np.r_[1e6, np.linspace(47_100, 46_988, 48)])
    assert "1.96e+04 times its first value" in said
    assert not problems(0.01, np.tile([0.1, 2.0], 25)[1:])  # a lucky first minibatch
    steps = np.arange(1, 1201)
    lagging = {"upper": (1 - 0.95**steps) ** 2, "hypergrad_norm": 0.99**steps}
    assert not dbo.History({"step": steps} | lagging).problems()
