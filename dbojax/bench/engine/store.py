"""Finished runs on the disk, so that a killed benchmark resumes."""

from __future__ import annotations

import hashlib
import importlib.metadata
import json
import os
import platform
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax

import dbojax
from dbojax.bench import directory

FORMAT = 4


class Key(NamedTuple):
    """All that determines a stored value."""

    group: Any  # known before anything runs, so that it can be discarded as a whole
    identity: Any
    environment: Mapping[str, str]

    @property
    def name(self) -> str:
        """The name of the value's file."""
        matmul = jax.config.jax_default_matmul_precision  # type: ignore[attr-defined]
        own = _digest([self.identity, self.environment, matmul])
        return f"run-{_digest(self.group)}-{own}.json"


class Store:
    """JSON values, each in a file of its own; without a directory, in memory."""

    def __init__(self, out: Path | None):
        self.runs = out and out / directory.RUNS
        self._memory: dict[str, str] = {}

    def get(self, key: Key) -> Any:
        """Return a stored value, or None."""
        name = key.name
        try:
            text = (self.runs / name).read_text() if self.runs else self._memory[name]
            return json.loads(text)["value"]
        except (FileNotFoundError, KeyError, ValueError):
            return None

    def put(self, key: Key, value: Any) -> Any:
        """Store a value with its provenance; return it as `get` would."""
        name = key.name
        record = {"format": FORMAT, "environment": key.environment, "value": value}
        text = json.dumps(record)
        if self.runs:
            self.runs.mkdir(parents=True, exist_ok=True)
            directory.replace(self.runs / name, text.encode())
        else:
            self._memory[name] = text
        return json.loads(text)["value"]

    def remembered(self, group: Any, identity: Any, compute: Callable[[], Any]) -> Any:
        """Return the stored value of a computation on one device, or compute it."""
        key = Key(group, identity, environment())
        value = self.get(key)
        return self.put(key, compute()) if value is None else value

    def unfinished(self, keys: Sequence[Key | None]) -> Path | None:
        """Return the directory for the checkpoints of runs that advance together."""
        names = [key.name for key in keys if key]
        if self.runs and keys[0] and len(names) == len(keys):
            return self.runs / f"run-{_digest(keys[0].group)}-{_digest(names)}.state"
        return None

    def discard(self, group: Any) -> None:
        """Delete the values and the checkpoints of a group."""
        for path in self._files(group, "state"):
            shutil.rmtree(path)
        for path in self._files(group):
            path.unlink()

    def has(self, group: Any) -> bool:
        """Return whether the disk holds any value of a group."""
        return any(self._files(group))

    def _files(self, group: Any, kind: str = "json") -> Iterable[Path]:
        return self.runs.glob(f"run-{_digest(group)}-*.{kind}") if self.runs else ()


def environment(devices: int = 1) -> dict[str, str]:
    """Return the versions, and the hardware of a run on so many devices."""
    libraries = "jax", "jaxlib", "optax", "flax", "numpy"
    kind = jax.devices()[0].device_kind
    return {
        "dbojax": dbojax.__version__,
        **{name: importlib.metadata.version(name) for name in libraries},
        "python": platform.python_version(),
        "devices": f"{devices} of {jax.device_count()} × {kind}",
        "cores": str(os.cpu_count()),
        "precision": str(jax.numpy.result_type(float)),
    }


def _digest(value: Any) -> str:
    text = json.dumps(value, sort_keys=True, default=repr)
    return hashlib.sha256(text.encode()).hexdigest()[:20]
