"""Run the server of Newton's method against stacked nodes or real clients."""

import math
import os
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._checkpoint import trajectories
from dbojax._checkpoint.run_directory import opened
from dbojax._checkpoint.run_identity import Subject
from dbojax._helpers import _check, _progress, _trees
from dbojax._runner import History
from dbojax._runner.callbacks import call
from dbojax._solver import _newton, _search
from dbojax._solver._newton import Settings
from dbojax._solver._node import Vector
from dbojax._solver._questions import Absent, Nodes, Question, flat
from dbojax._solver._solution import End, Run
from dbojax._tracing import callbacks as host_calls
from dbojax._tracing import fingerprint
from dbojax.base import Traffic, Variables
from dbojax.nodes import _departures, _sites

_SETTLED = "settled"  # the phase after a search has found no reason to continue
_POINTS = 1, 2, 3  # at which a checkpoint records the objectives
_ADVICE = "To continue, pass `resume=result` and a larger `max_rounds`."


class Counted(NamedTuple):
    """The state of the server, and the cost of reaching it."""

    server: _newton.State
    traffic: tuple[int, ...]  # the fields of `Traffic`, which is not saved itself
    settings: str  # their digest
    unit: Vector = None  # of x; it replaces that of the settings
    first_error: float = math.inf  # of the server's F(x0)


def run_newton(
    nodes: Nodes,
    settings: Settings,
    max_rounds: int,
    *,
    callbacks: list[Callable],
    progress: bool,
    checkpoint: str | os.PathLike | None,
    resume: bool,
    earlier: Run | None,
) -> Run:
    """Ask the nodes until the server, the budget, a callback or the user ends a run."""
    problem = nodes.problem_digest()
    state = _begin(nodes, settings, earlier, problem)
    history = History(earlier and earlier.history, max_rounds)
    stopped, end, advice = False, None, _ADVICE
    with (
        opened(checkpoint, resume) as directory,
        _progress.bar(max_rounds, progress, unit="round") as bar,
    ):
        if directory:
            ours = _subject(nodes, settings, state)
            state = directory.restore(ours, None, state, history)
            if ours.replay and not len(history):
                values = trajectories.replayed(ours.replay, _POINTS)
                directory.notes["trajectory"] = values
        driver = _Driver(nodes, settings, state, max_rounds, bar)
        try:
            if directory and len(history):
                stopped = call(callbacks, _point(nodes, state), history, set())
            _progress.compiling(bar)
            while not stopped and driver.iterate():
                state, value = driver.state, driver.state.server.point.value
                bar.set_postfix(loss=f"{value:.4g}", refresh=False)
                row = _row(len(history) + 1, value, Traffic(*state.traffic))
                history.append(row)
                if callbacks:
                    stopped = call(callbacks, _point(nodes, state), history, set(row))
                if directory:
                    # As a stopped run, so that it never continues on other data.
                    directory.save(state, history, len(history) - 1, stopped=True)
        except _search.OutOfRounds:
            end = End.LOWER_BUDGET if _at_start(driver.state.server) else End.BUDGET
        except KeyboardInterrupt:
            end = End.INTERRUPTED
        except Absent as error:
            end, advice = End.ABSENT, str(error)
    state, server = driver.state, driver.state.server
    ended = End.RUNAWAY if server.phase == _newton.RUNAWAY else End.CONVERGED
    end = end or (End.STOPPED if stopped else ended)
    loss = server.point.value if len(history) else server.lower.seen
    x, y, _ = _point(nodes, state)
    return Run(
        x,
        y,
        loss,
        history,
        Traffic(*state.traffic),
        end,
        state,
        advice,
        lower=server.lower,
        first=(server.first, state.first_error),
        problem=problem,
    )


class _Driver:
    """Passes questions and answers between the server and the nodes."""

    def __init__(
        self, nodes: Nodes, settings: Settings, state: Counted, budget: int, bar: Any
    ):
        self.nodes, self.given, self.state = nodes, settings, state
        self.budget, self.bar = budget, bar

    @property
    def settings(self) -> Settings:
        """The settings with the present units of x."""
        unit = self.state.unit
        return self.given if unit is None else self.given._replace(unit=unit)

    def ask(self, question: Question) -> Any:
        """Return the mean answer, and count its round."""
        traffic = Traffic(*self.state.traffic)
        if traffic.rounds >= self.budget:
            raise _search.OutOfRounds
        answer, sent = self.nodes.ask(question)
        self.state = self.state._replace(traffic=tuple(traffic + sent))
        self.bar.update(traffic.rounds + 1 - self.bar.n)
        return answer

    def iterate(self) -> bool:
        """Continue to the next iterate; return False if the run has ended."""
        if self.state.server.phase == _newton.CONVERGED:
            self._escape()
        server = self.state.server
        before, asked = server.point, _newton.question(self.settings, server)
        while asked and server.point is before:
            server, asked = _newton.update(self.settings, server, self.ask(asked))
            self.state = self.state._replace(server=server)
        if server.point is before:
            return server.phase == _newton.CONVERGED and self.iterate()
        if not server.iteration and (server.point.x == self.given.origin).all():
            self.state = self.state._replace(first_error=server.point.error)
        return True

    @np.errstate(all="ignore")
    def _escape(self) -> None:
        """Restart if the start has given x wrong units, or left it without a slope."""
        server, like = self.state.server, self.nodes.node.x
        point, settings = server.point, self.settings
        scale = min(server.first - point.value, _newton.MUCH * abs(point.value))
        small = max(10 * settings.rtol * scale, _search.ROUNDINGS * point.rounding)
        tolerance = _search.Tolerance(small, small)
        search = _search.Search(self.ask, settings, point, server.lower, tolerance)
        search.escape(server.first)
        point = search.best if search.found else point
        unit = _search.localized(settings, point.x, like).unit
        similar = (unit > settings.unit / 100) & (unit < 1e3 * settings.unit)
        if not search.found and similar.all():
            server = server._replace(phase=_SETTLED)
        else:
            server = _newton.restarted(settings, server, point)
        self.state = self.state._replace(server=server, unit=unit)


def _begin(
    nodes: Nodes, settings: Settings, earlier: Run | None, problem: str
) -> Counted:
    y0 = nodes.initial()
    digest = fingerprint.digest(settings, y0.ndim > 1)
    if earlier is None:
        server = _newton.init(settings, settings.origin, y0)
        return Counted(server, tuple(Traffic()), digest, settings.unit)
    state = earlier.state
    _check.that(
        isinstance(state, Counted) and state.settings == digest,
        "`resume` must be a result of the same `method`, `x0`, `bounds`, `rtol`, "
        "`personal` and `hessian`. To change these, start at its x and y.",
    )
    if _sites.everywhere(earlier.problem in ("", problem), nodes.data):
        return state
    # Of all that the server knew, only x and y are of use for another problem.
    x, y = _newton.solution(state.server)
    server = _newton.init(settings, x, y if y.shape == y0.shape else y0)
    return state._replace(server=server, first_error=math.inf)


def _subject(nodes: Nodes, settings: Settings, state: Counted) -> Subject:
    """Describe a run for its checkpoints; the objectives stand for its step."""
    program, arrays = (
        (None, []) if not jax.tree.leaves(nodes.data) else nodes.objectives
    )

    def values(_: Any, __: int, point: int) -> tuple:
        assert program
        # At the start itself, terms such as a regularizer are often zero.
        x, y = settings.origin, flat(nodes.node.y)
        x = x + settings.unit * np.cos(point * np.arange(1, x.size + 1)) / 4
        y = y + (1 + abs(y)) * np.cos(point * np.arange(1, y.size + 1)) / 4
        sent = nodes.message(Question("values", x.clip(settings.low, settings.high), y))
        with _departures.exchange(_sites.spans_all(nodes.data)):
            return program.now(arrays, nodes.data, *sent)

    replay = trajectories.Replay(lambda: (jnp.zeros(()),) * 2, values)
    options = settings.rtol, settings.lower.hessian, nodes.count
    return Subject(
        jax.random.key(0),
        (nodes.node.x, nodes.node.y),
        nodes.data,
        program,
        arrays,
        replay if program and host_calls.can_repeat(program.jaxpr) else None,
        lambda: fingerprint.digest(nodes.digest(), state.settings),
        options=(options, settings.low, settings.high, nodes.initial().ndim),
    )


def _point(nodes: Nodes, state: Counted) -> Variables:
    x, y = _newton.solution(state.server)
    return Variables(jax.device_put(_trees.unravel(x, nodes.node.x)), nodes.tree(y))


def _row(step: int, value: float, traffic: Traffic) -> dict[str, list]:
    return {
        "step": [step],
        "hyperobjective": [value],
        "message_bytes": [traffic.message],
        "down_bytes": [traffic.down],
        "total_bytes": [traffic.total],
        "rounds": [traffic.rounds],
    }


def _at_start(server: _newton.State) -> bool:
    """Return whether the server has only worked on the lower level at x0."""
    return not server.iteration and not server.size and server.lower.running
