"""Let processes compile side by side, and pause all others while one takes times.

Compiling takes most of the time, and hardly uses the GPU.
"""

import contextlib
import json
import os
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from typing import Any

import psutil

_READY, _RESULT = "ready to be timed\n", "result: "
_alone = threading.Lock()


def wait_for_turn() -> None:
    """In a child, return once the other processes are paused."""
    print(_READY, end="", flush=True)
    sys.stdin.readline()


def answer(result: Any) -> None:
    """In a child, send its result, which ends its turn."""
    print(_RESULT + json.dumps(result), flush=True)


def result_of(arguments: list[str], variables: Mapping[str, str]) -> Any:
    """Run Python with these arguments; return its `answer`, or None if it fails."""
    shared = {"XLA_PYTHON_CLIENT_PREALLOCATE": "false", "PYTHONUTF8": "1"}
    with _alone:  # no process starts during a turn
        child = subprocess.Popen(
            [sys.executable, *arguments],
            env=os.environ | shared | dict(variables),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            encoding="utf-8",
        )
    with child, contextlib.ExitStack() as turn:
        for line in child.stdout:
            if line.startswith(_RESULT):
                return json.loads(line.removeprefix(_RESULT))
            if line == _READY:
                turn.enter_context(_others_paused(child.pid))
                print(file=child.stdin, flush=True)
    return None


@contextlib.contextmanager
def _others_paused(pid: int) -> Iterator[None]:
    with _alone:
        others = [p for p in psutil.Process().children(recursive=True) if p.pid != pid]
        try:
            for process in others:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.suspend()
            yield
        finally:
            for process in others:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.resume()
