"""What the last line of a notebook's cell shows."""

import functools
import gc
import inspect
import weakref
from annotationlib import Format, get_annotations

import cloudpickle
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._compose.compose import clipped
from dbojax._helpers import _printing, _progress

PROBLEM = dbo.Problem(lambda x, y, b: y @ y, lambda x, y, b: jnp.sum((y - x) ** 2))
ROOMS = "algorithms channels compressors federated hypergradients mixing optim oracles"
KINDS = "Algorithm Channel Compressor Hypergradient Mix Oracle Strategy"


def shown(value):
    formatters = pytest.importorskip("IPython.core.formatters")
    bundle, _ = formatters.DisplayFormatter().format(value)
    assert list(bundle) == ["text/plain"]  # so a user's text is never markup
    return bundle["text/plain"]


def test_components_print_as_their_calls():
    channel = dbo.channels.ef21(dbo.compressors.top_k(0.3))
    move = dbo.strategies.allreduce(channel, optax.sgd(0.1))
    assert shown(move) == "allreduce(ef21(top_k(0.3)), <optax transform>)"
    method = dbo.algorithms.c_soba(PROBLEM, upper_step=0.1, lower_step=jnp.array(0.5))
    assert "".join(repr(method).split()) == (
        "c_soba(Problem(upper=<lambda>,lower=<lambda>),upper_step=0.1,lower_step=0.5)"
    )
    adam = dbo.optim.cd_adam(0.01, dbo.compressors.sign())
    assert shown(adam) == "cd_adam(0.01, sign())"
    assert clipped(move, np.inf) is move
    assert repr(move).startswith("allreduce")


def test_every_public_factory_is_described():
    kinds = {*KINDS.split(), "optax.GradientTransformationExtraArgs"}
    wrapper = _printing.as_call(len).__code__
    missing = [
        name
        for room in map(vars(dbo).get, [*ROOMS.split(), "strategies"])
        for name in room.__all__
        if inspect.isfunction(f := getattr(room, name))
        and get_annotations(f, format=Format.STRING).get("return") in kinds
        and f.__code__ is not wrapper
    ]
    assert missing == ["source_weighting"]  # which is frozen


def test_a_changed_component_does_not_pass_for_the_original():
    channel, top = dbo.channels.server(), dbo.compressors.top_k(2)
    wrapper = functools.wraps(channel.exchange)(lambda *a: channel.exchange(*a))
    changed = (
        channel._replace(exchange=wrapper),
        channel._replace(init=jax.jit(channel.init)),
        channel._replace(kind="local"),
        top._replace(delta=None),
        dbo.compressors.with_roundtrip(top, lambda key, v, like: v),
    )
    for part in changed:
        assert repr(part).startswith(f"{type(part).__name__}(")
        assert "top_k(" not in repr(dbo.channels.server(changed[-1]))
    assert repr(channel._replace()) == "server()"


def test_a_description_keeps_nothing_alive_and_enters_no_pickle():
    gc.collect()
    w, before = dbo.topology.metropolis(dbo.topology.ring(5)), len(_printing._CALLS)
    channel, alive = dbo.channels.exact(dbo.mixing.mixer(w), 0.123), weakref.ref(w)
    assert repr(channel) == "exact(mixer(float64[5, 5]), 0.123)"
    assert b"mixer(float64" not in cloudpickle.dumps(channel)
    del w
    assert alive() is None
    del channel
    gc.collect()
    assert len(_printing._CALLS) == before


def test_states_and_tasks_show_shapes():
    method = dbo.algorithms.c_soba(PROBLEM, upper_step=0.1, lower_step=0.1)
    state = method.init(*np.zeros((2, 4, 300), np.float32))
    lines = shown(state).splitlines()
    assert lines[:2] == ["BilevelState(", "  x=float32[4, 300],"]
    assert len(lines) < 40
    assert "0., 0." in repr(state)
    text = shown(dbo.tasks.quadratic(n=4, dx=3, dy=5))
    assert ("x0=float" in text, "Array" in text) == (True, False)


def test_a_history_shows_values_costs_and_problems():
    name = "<b>$x$\x1b[2J"
    loss = [1.0] * 20 + [9.0] * 20
    columns = {"step": np.arange(1, 41), name: [0.25] * 39 + [np.nan], "loss": loss}
    history = dbo.History(columns | {"total_bytes": 1000 * np.arange(1, 41)})
    text = " ".join(shown(history).split())
    assert "<b>$x$\\x1b[2J 0.25 (row 39) loss 9 costs: total_bytes 40,000" in text
    assert history.problems()[0] in text
    assert "0 rows" in repr(dbo.History())
    assert history._ipython_key_completions_() == list(history)
    assert history.plot().lines[0].get_ydata().tolist() == loss
    assert [ax.get_xlabel() for ax in dbo.plots.panels(history)] == ["step"]
    with pytest.raises(KeyError, match=r"no column 'los'.*'loss'"):
        history.plot(y="los")
    plt.close("all")


def test_a_last_loss_of_nan_differs_from_a_skipped_step():
    def run(steps):
        given = lambda k, s, b: (s - 1, {"loss": jnp.sqrt(s)}), jax.random.key(0), 7.0
        options = {"measure": 3, "stop_on_nonfinite": False, "seeds": 2}
        return dbo.run(*given, None, steps, **options)[1]

    for history in run(2), run(8), run(8).over_seeds():
        assert "diverged" not in repr(history)
    text = " ".join(repr(run(10)).split())
    assert "loss nan" in text
    assert "the last `loss` is not finite" in text
    assert len(run(8).plot("loss", "loss").lines[0].get_xdata()) == 2
    plt.close("all")


def test_tab_offers_the_public_names():
    for room in dbo.strategies, dbo.topology:
        assert {n for n in dir(room) if not n.startswith("__")} == set(room.__all__)


def test_the_curve_grows_in_one_output_and_ends_with_the_run(monkeypatch):
    display = pytest.importorskip("IPython.display")
    sent, drawn, plot = [], [], dbo.History.plot
    for name in "display", "update":
        record = lambda self, _, name=name: sent.append(name)  # noqa: E731
        monkeypatch.setattr(display.DisplayHandle, name, record)
    monkeypatch.setattr(
        dbo.History, "plot", lambda h, **k: drawn.append(len(h)) or plot(h, **k)
    )

    def stop(state, history):
        if len(history) == 40:
            raise dbo.Stop

    def run():
        callbacks = [dbo.progress(plot=True), stop]
        given = lambda k, s, b: (s + 1, {"loss": s}), jax.random.key(0), 1.0, None, 99
        dbo.run(*given, every=10, measure=15, callbacks=callbacks)

    run()
    assert not sent
    monkeypatch.setattr(_progress, "in_notebook", lambda: True)
    run()
    assert (drawn[0], drawn[-1], sent[0], set(sent[1:])) == (
        20,
        40,
        "display",
        {"update"},
    )
    assert not plt.get_fignums()
