"""Finished runs on the disk, so that a killed benchmark resumes."""

import hashlib
import io
import json
import os
import platform
import shutil
import zipfile
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax.bench import directory

FORMAT = 5


class Key(NamedTuple):
    """All that determines a stored value."""

    group: Any  # known before anything runs, so that it can be discarded as a whole
    identity: Any
    environment: Mapping[str, str]

    @property
    def name(self) -> str:
        """The name of the value's file."""
        matmul = jax.config.jax_default_matmul_precision  # type: ignore[attr-defined]
        # Only `seconds` depends on the cores.
        computing = {k: v for k, v in self.environment.items() if k != "cores"}
        own = _digest([self.identity, computing, matmul])
        return f"{_prefix(self.group)}{own}.json"


class Store:
    """JSON values with their arrays, in files; without a directory, in memory."""

    def __init__(self, out: Path | None):
        self.runs = out and out.absolute() / directory.RUNS
        self._memory: dict[str, tuple[str, Mapping[str, np.ndarray]]] = {}

    def get(self, name: str) -> tuple[Any, Mapping[str, np.ndarray]] | None:
        """Return a stored value and its arrays; None if they are absent or damaged."""
        try:
            if not self.runs:
                text, arrays = self._memory[name]
                return json.loads(text)["value"], arrays
            record = json.loads((self.runs / name).read_text())
            kinds = record["arrays"]
            return record["value"], _load(self._arrays(name), kinds) if kinds else {}
        except OSError, EOFError, KeyError, ValueError, zipfile.BadZipFile:
            return None

    def put(
        self,
        name: str,
        environment: Mapping[str, str],
        value: Any,
        arrays: Mapping[str, np.ndarray] = {},
    ) -> Any:
        """Store a value with its provenance; return it as `get` would."""
        kinds = {key: [str(a.dtype), a.shape] for key, a in arrays.items()}
        record = {"format": FORMAT, "environment": environment, "value": value}
        text = json.dumps(record | {"arrays": kinds})
        if self.runs:
            self.runs.mkdir(parents=True, exist_ok=True)
            if arrays:  # first, since the JSON file commits both
                directory.replace(self._arrays(name), _dumps(arrays))
            directory.replace(self.runs / name, text.encode())
        else:
            self._memory[name] = text, arrays
        return json.loads(text)["value"]

    def _arrays(self, name: str) -> Path:
        assert self.runs
        return (self.runs / name).with_suffix(".npz")

    def names(self, group: Any) -> set[str]:
        """Return the names of a group's values."""
        if self.runs:
            return {path.name for path in self._files(group, "json")}
        return {name for name in self._memory if name.startswith(_prefix(group))}

    def discard(self, group: Any) -> None:
        """Delete the values and the checkpoints of a group."""
        for path in self._files(group, "state"):
            shutil.rmtree(path)
        for path in [*self._files(group, "json"), *self._files(group, "npz")]:
            path.unlink()

    def _files(self, group: Any, kind: str) -> Iterable[Path]:
        return self.runs.glob(f"{_prefix(group)}*.{kind}") if self.runs else ()


def unfinished(runs: Path | None, keys: Sequence[Key | None]) -> Path | None:
    """Return the directory for the checkpoints of runs that advance together.

    A worker that does not see the store's directory gets none.
    """
    names = [key.name for key in keys if key]
    if runs and runs.is_dir() and keys[0] and len(names) == len(keys):
        return runs / f"{_prefix(keys[0].group)}{_digest(names)}.state"
    return None


def _dumps(arrays: Mapping[str, np.ndarray]) -> bytes:
    """Return an npz file. It has one row of an array whose rows are equal."""
    members: Any = {k: a[:1] if (a == a[:1]).all() else a for k, a in arrays.items()}
    np.savez(file := io.BytesIO(), **members)
    return file.getvalue()


def _load(path: Path, kinds: Mapping[str, Any]) -> dict[str, np.ndarray]:
    with path.open("rb") as file, np.load(file) as members:
        return {  # NumPy's format loses dtypes such as bfloat16
            key: np.broadcast_to(members[key].view(jnp.dtype(dtype)), shape)
            for key, (dtype, shape) in kinds.items()
        }


def _prefix(group: Any) -> str:
    return f"run-{_digest(group)}-"


def environment(devices: int = 1) -> dict[str, str]:
    """Return the versions, and the hardware of a run on so many devices."""
    kind = jax.devices()[0].device_kind
    return {
        **directory.versions(),
        "python": platform.python_version(),
        "devices": f"{devices} of {jax.device_count()} × {kind}",
        "cores": str(os.cpu_count()),
        "precision": str(jnp.result_type(float)),
    }


def _digest(value: Any) -> str:
    text = json.dumps(value, sort_keys=True, default=repr)
    return hashlib.sha256(text.encode()).hexdigest()[:20]
