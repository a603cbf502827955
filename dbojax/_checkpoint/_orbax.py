"""Commit the files of one process with Orbax. Its import takes a second."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import orbax.checkpoint as ocp
from etils import epath


class _Files(ocp.CheckpointHandler):
    """Let a function write the files.

    Orbax's own handlers write NumPy arrays in process 0 only, and expect all processes
    to save the shards of a JAX array to one directory.
    """

    def save(self, directory: epath.Path, args: _Write) -> None:
        args.write(directory)

    def restore(self, directory: epath.Path, *args: Any, **kwargs: Any) -> epath.Path:
        return directory


@ocp.args.register_with_handler(_Files, for_save=True, for_restore=True)
@dataclasses.dataclass
class _Write(ocp.args.CheckpointArgs):
    write: Callable[[epath.Path], None]


def commit(path: epath.Path, write: Callable[[epath.Path], None]) -> None:
    """Create ``path`` with all files that ``write`` puts into a directory, or none."""
    process = jax.process_index()
    alone = ocp.options.MultiprocessingOptions(
        primary_host=process, active_processes={process}
    )
    checkpointer = ocp.Checkpointer(_Files(), multiprocessing_options=alone)
    checkpointer.save(path, args=_Write(write))
