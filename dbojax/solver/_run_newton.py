"""Run the server of Newton's method against stacked nodes or real clients."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import NamedTuple

import jax

from dbojax import _check, _progress
from dbojax._tracing import fingerprint
from dbojax.base import Traffic, Variables
from dbojax.checkpoint.run_directory import opened
from dbojax.checkpoint.run_identity import Identity, identity
from dbojax.runner import History
from dbojax.runner.callbacks import call
from dbojax.solver import _newton
from dbojax.solver._newton import Settings
from dbojax.solver._questions import Absent, Nodes, flat
from dbojax.solver._solution import End, Run

_ADVICE = "To continue, pass `resume=result` and a larger `max_rounds`."


class Counted(NamedTuple):
    """The state of the server, and the cost of reaching it."""

    server: _newton.State
    traffic: tuple[int, ...]  # the fields of `Traffic`, which is not saved itself
    settings: str  # their digest


def run_newton(
    nodes: Nodes,
    settings: Settings,
    max_rounds: int,
    *,
    callbacks: list[Callable],
    progress: bool,
    checkpoint: str | os.PathLike | None,
    earlier: Run | None,
) -> Run:
    """Ask the nodes until the server, the budget, a callback or the user ends a run."""
    state = _begin(nodes, settings, earlier)
    history = History(earlier and earlier.history, max_rounds)
    stopped, end, advice = False, None, _ADVICE
    with (
        opened(checkpoint, resume=True) as directory,
        _progress.bar(max_rounds, progress, unit="round") as bar,
    ):
        if directory:
            state = directory.restore(_identity(nodes, state), None, state, history)
        try:
            if directory and len(history):
                stopped = call(callbacks, _point(nodes, state), history, set())
            asked = _newton.question(settings, state.server)
            _progress.compiling(bar)
            while asked and Traffic(*state.traffic).rounds < max_rounds and not stopped:
                before = state.server.point
                answer, sent = nodes.ask(asked)
                server, asked = _newton.update(settings, state.server, answer)
                traffic = Traffic(*state.traffic) + sent
                state = state._replace(server=server, traffic=tuple(traffic))
                bar.update(traffic.rounds - bar.n)
                if server.point is before:
                    continue
                bar.set_postfix(loss=f"{server.point.value:.4g}", refresh=False)
                row = _row(len(history) + 1, server.point.value, traffic)
                history.append(row)
                if callbacks:
                    stopped = call(callbacks, _point(nodes, state), history, set(row))
                if directory:
                    # As a stopped run, so that it never continues on other data.
                    directory.save(state, history, len(history) - 1, stopped=True)
        except KeyboardInterrupt:
            end = End.INTERRUPTED
        except Absent as error:
            end, advice = End.ABSENT, str(error)
    end = end or (End.STOPPED if stopped else _end(state.server))
    loss = state.server.point.value if len(history) else state.server.lower.values.f
    x, y, _ = _point(nodes, state)
    return Run(x, y, loss, history, Traffic(*state.traffic), end, state, advice)


def _begin(nodes: Nodes, settings: Settings, earlier: Run | None) -> Counted:
    digest = fingerprint.digest(settings)
    if earlier is None:
        server = _newton.init(settings, settings.origin, flat(nodes.node.y))
        return Counted(server, tuple(Traffic()), digest)
    _check.that(
        isinstance(earlier.state, Counted) and earlier.state.settings == digest,
        "`resume` must be a result of the same `method`, `x0`, `bounds`, `rtol` and "
        "`hessian`. To change these, start at its x and y.",
    )
    return earlier.state


def _identity(nodes: Nodes, state: Counted) -> Identity:
    method = fingerprint.digest(nodes.digest(), state.settings)
    return identity(method, jax.random.key(0), (nodes.node.x, nodes.node.y), nodes.data)


def _point(nodes: Nodes, state: Counted) -> Variables:
    return Variables(*nodes.node.trees(*_newton.solution(state.server)))


def _row(step: int, value: float, traffic: Traffic) -> dict[str, list]:
    return {
        "step": [step],
        "hyperobjective": [value],
        "message_bytes": [traffic.message],
        "down_bytes": [traffic.down],
        "total_bytes": [traffic.total],
        "rounds": [traffic.rounds],
    }


def _end(server: _newton.State) -> End:
    if server.phase == _newton.RUNAWAY:
        return End.RUNAWAY
    if server.phase in (_newton.CONVERGED, _newton.FAILED):
        return End.CONVERGED
    at_start = not server.iteration and not server.size  # no other x was tried
    return End.LOWER_BUDGET if at_start and server.lower.running else End.BUDGET
