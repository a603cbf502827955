"""Deprecated: restart a script on the hosts that are left.

Use :mod:`dbojax.distributed.ray_train`, torchrun or a scheduler instead.

Each host runs a supervisor, which starts the script and asks the other supervisors
every half second how they are. If a host fails, the first of those left makes a new
plan: which hosts take part, and where their processes meet. All of them start the
script again, which continues from its last save.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import signal
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from dbojax._helpers import _check

__all__ = ["keep_running", "main"]

_PORT = 7360  # of the supervisors
_PAUSE = 0.5  # seconds between two questions
_SETTLE = 1.5  # seconds after a failure in which all supervisors hear of it
_TRIES = 3  # starts of the same hosts without a save in between


class _Plan(NamedTuple):
    """The participating hosts; each supervisor follows the greatest plan it sees."""

    number: int = 0
    leader: int = 0  # host that made it
    members: tuple[int, ...] = ()  # none: the script keeps failing, so all stop
    port: int = 0  # on the first member, where the processes meet
    saved: int = 0  # last saved step before it
    tries: int = 0  # earlier plans in a row for these hosts, without a save


class _Status(NamedTuple):
    """Answer of a supervisor."""

    plan: _Plan = _Plan()
    code: int | None = None  # exit status of the script; None while it runs
    saved: int = 0  # last step that the script has saved


def keep_running(
    machines: Sequence[str],
    command: Sequence[str],
    *,
    least: int | None = None,
    patience: float = 10.0,
    wait: float = 30.0,
) -> int:
    """Run a script on several hosts; if some fail, restart it on the others.

    Deprecated: use :func:`dbojax.distributed.ray_train.trainer` instead.

    Call this with the same arguments on each host, or type there
    ``python -m dbojax.machines 10.0.0.1,10.0.0.2,10.0.0.3 train.py``.

    The script calls ``dbo.processes.start()`` first, continues from ``dbo.restore``,
    and calls ``dbo.save`` after each exchange. So at most the steps since the last
    exchange are lost. A host that comes late or comes back joins after the next
    exchange.

    The hosts talk over unauthenticated TCP, so whoever can reach them can disturb the
    run. Use a network that you trust. By default half of the hosts suffice to continue,
    so a network split loses one half's work.

    Args:
        machines: addresses, ``"host"`` or ``"host:port"``. For a trial on one host,
            give several ports of ``localhost``.
        command: arguments of ``python``, e.g. ``["train.py", "--steps", "100"]``.
        least: number of hosts that must be there to continue; by default half of them.
        patience: seconds without an answer after which a host has failed.
        wait: seconds in which all hosts should come at the beginning.

    Returns:
        0 if the script has ended on all hosts, else its exit status.

    Raises:
        ValueError: if no address belongs to this host.
    """
    least = math.ceil(len(machines) / 2) if least is None else least
    _check.count(least, "least", "machines")
    _check.that(
        len(set(machines)) == len(machines) >= least,
        f"`machines` needs different addresses, at least {least}; got "
        f"{list(machines)}.",
    )
    watcher = _Watcher(machines, command, patience)
    if len(machines) > 1:
        _tell(f"waiting for {len(machines)} machines; after {wait:g} s for {least}")
    begin = time.monotonic()
    try:
        while not watcher.has_ended():
            enough = least if time.monotonic() - begin > wait else len(machines)
            watcher.look(least, enough)
            time.sleep(_PAUSE)
        time.sleep(4 * _PAUSE)  # the others ask once more
        return watcher.status.code or 0
    finally:
        watcher.close()


class _Watcher:
    """The script on this host, and what the other hosts have answered."""

    def __init__(
        self, machines: Sequence[str], command: Sequence[str], patience: float
    ):
        self.addresses = [_address(machine) for machine in machines]
        self.command, self.patience = command, patience
        self.status, self.child = _Status(), None
        self.answers: dict[int, _Status] = {}
        self.heard: dict[int, float] = {}  # times of the answers
        self.failed_at: float | None = None  # when a script of this plan failed
        self.joins_after: int | None = None  # saved step when another host came
        self.own, self.server = self._listen()
        self.closed = threading.Event()
        self.folder = tempfile.TemporaryDirectory(prefix="dbojax-")
        self.note = Path(self.folder.name) / "saved"  # `dbo.save` writes the step here
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        for other in range(len(machines)):
            if other != self.own:
                ask = threading.Thread(target=self._ask, args=[other], daemon=True)
                ask.start()

    def _listen(self) -> tuple[int, socketserver.BaseServer]:
        """Return the number of this host, and a server that tells its status."""
        watcher = self

        class Answer(socketserver.BaseRequestHandler):
            def handle(self):
                self.request.sendall(json.dumps(watcher.status).encode())

        class Server(socketserver.ThreadingTCPServer):
            allow_reuse_address = daemon_threads = True

        for number, address in enumerate(self.addresses):
            try:
                server = Server(address, Answer)
            except OSError:  # of another host, or in use
                continue
            _check_reachable(address[0], server, self.addresses)
            return number, server
        raise ValueError(
            f"None of {self.addresses} belongs to this machine, or all are in use. "
            "Give the addresses of network cards, as `ip address` shows them."
        )

    def _ask(self, other: int) -> None:
        """Ask another host for its status, again and again."""
        while not self.closed.wait(_PAUSE):
            try:
                link = socket.create_connection(
                    self.addresses[other], self.patience / 3
                )
                with link, link.makefile() as file:
                    plan, code, saved = json.load(file)
                plan[2] = tuple(plan[2])
                self.answers[other] = _Status(_Plan(*plan), code, saved)
                self.heard[other] = time.monotonic()
            except ConnectionRefusedError:  # its supervisor has ended
                self.heard.pop(other, None)
            except (OSError, ValueError):  # no answer yet
                pass

    def look(self, least: int, enough: int) -> None:
        """Follow the newest plan; make a new one if this is the first host left."""
        if self.child is not None:
            saved = self.note.read_text() if self.note.exists() else ""
            saved = max(self.status.saved, int(saved or 0))
            self.status = self.status._replace(code=self.child.poll(), saved=saved)
        now = time.monotonic()
        there = {
            i for i, time in list(self.heard.items()) if now - time < self.patience
        }
        seen = {i: self.answers[i] for i in there} | {self.own: self.status}
        plan = max(status.plan for status in seen.values())
        if min(seen) == self.own and len(seen) >= least:
            plan = self._renewed(plan, seen, enough)
        if plan != self.status.plan:
            self._follow(plan)

    def _renewed(self, plan: _Plan, seen: dict[int, _Status], enough: int) -> _Plan:
        """Return a new plan if hosts have failed or come; else the old one."""
        members, saved = set(plan.members), max(each.saved for each in seen.values())
        if not plan.number:
            return self._planned(plan, seen, saved) if len(seen) >= enough else plan
        if not members or self._has_ended(plan):
            return plan
        gone = {i for i in members - seen.keys() if not self._is_done(i, plan)}
        codes = [seen[i].code for i in members & seen.keys() if seen[i].plan == plan]
        if gone or any(codes):
            self.failed_at = self.failed_at or time.monotonic()
            settled = time.monotonic() - self.failed_at > _SETTLE
            return self._planned(plan, seen, saved) if settled else plan
        if seen.keys() - members and 0 not in codes:
            if self.joins_after is None:
                self.joins_after = saved
            if all(seen[i].saved > self.joins_after for i in members):
                return self._planned(plan, seen, saved)
        return plan

    def _planned(self, old: _Plan, seen: dict[int, _Status], saved: int) -> _Plan:
        """Return a plan for all hosts that answer."""
        members = tuple(sorted(seen))
        again = members == old.members and saved == old.saved
        tries = old.tries + 1 if again else 0
        with socket.socket() as probe:
            probe.bind((self.addresses[self.own][0], 0))
            port = probe.getsockname()[1]
        members = () if tries == _TRIES else members
        return _Plan(old.number + 1, self.own, members, port, saved, tries)

    def _follow(self, plan: _Plan) -> None:
        """End the script, and start it again as the plan says."""
        self.stop()
        self.failed_at = self.joins_after = None
        code = None
        if plan.members:
            names = ", ".join(self.addresses[i][0] for i in plan.members)
            _tell(f"running on {names}")
        else:
            _tell("the script keeps failing")
            code = self.status.code or 1
        if self.own in plan.members:
            host = self.addresses[plan.members[0]][0]
            rank = plan.members.index(self.own)
            own = f"{host}:{plan.port} {len(plan.members)} {rank}"
            variables = {"DBOJAX_PROCESS": own, "DBOJAX_SAVED": str(self.note)}
            command = [sys.executable, *self.command]
            self.child = subprocess.Popen(command, env=os.environ | variables)
        self.status = self.status._replace(plan=plan, code=code)

    def _is_done(self, machine: int, plan: _Plan) -> bool:
        """Return whether the script has ended well on a host."""
        last = self.status if machine == self.own else self.answers.get(machine)
        return last is not None and (last.plan, last.code) == (plan, 0)

    def _has_ended(self, plan: _Plan) -> bool:
        return all(self._is_done(machine, plan) for machine in plan.members)

    def has_ended(self) -> bool:
        """Return whether nothing is left to do."""
        plan = self.status.plan
        return plan.number > 0 and self._has_ended(plan)

    def stop(self) -> None:
        """End the script on this host."""
        if self.child is not None:
            self.child.kill()
            self.child.wait()
            self.child = None

    def close(self) -> None:
        """End the script, and answer no more."""
        self.stop()
        self.closed.set()
        self.server.shutdown()
        self.server.server_close()
        self.folder.cleanup()


def _check_reachable(
    host: str, server: socketserver.TCPServer, addresses: Sequence[tuple[str, int]]
) -> None:
    """Check that other hosts can reach the server on this one."""
    own = server.socket.getsockname()[0]
    others = [other for other, _ in addresses if other != host]
    if own.startswith("127.") and not all(each.startswith("127.") for each in others):
        server.server_close()
        raise ValueError(
            f"{host!r} is {own} on this machine, which the others cannot reach. Give "
            "the addresses of network cards, as `ip address` shows them."
        )


def _tell(text: str) -> None:
    print(f"dbojax {time.strftime('%X')}: {text}", file=sys.stderr, flush=True)


def _address(machine: str) -> tuple[str, int]:
    host, _, port = machine.partition(":")
    return host, int(port or _PORT)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command ``python -m dbojax.machines``; return the exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m dbojax.machines",
        usage="%(prog)s [options] MACHINES {script.py | -m module} [arguments]",
        description=(
            "Deprecated: use Ray Train (dbojax.distributed.ray_train), torchrun or a "
            "scheduler instead. Run a script on several hosts, and continue without "
            "those that fail. Type the same line on each of them."
        ),
    )
    add = parser.add_argument
    add("machines", help="addresses, e.g. 10.0.0.1,10.0.0.2,10.0.0.3")
    add("command", nargs=argparse.REMAINDER, help="the script and its arguments")
    add("--least", type=int, help="hosts needed to continue (default: half of them)")
    add("--patience", type=float, default=10.0, help="seconds until silence is failure")
    add("--wait", type=float, default=30.0, help="seconds to wait for all at first")
    options = parser.parse_args(arguments)
    if not options.command:
        parser.error("name the script that each host runs")
    # SIGTERM then also ends the script, as Ctrl-C does.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    try:
        return keep_running(
            options.machines.split(","),
            options.command,
            least=options.least,
            patience=options.patience,
            wait=options.wait,
        )
    except ValueError as error:
        parser.error(str(error))
    except KeyboardInterrupt:
        _tell("stopped; the same line continues from the last save")
        return 128 + signal.SIGINT


if __name__ == "__main__":
    sys.exit(main())
