"""The steps of `benchmarks.performance.floors`, beside PyTorch and its CUDA graphs."""

from collections.abc import Iterator

import jax
import numpy as np

from benchmarks.performance.floors import __main__ as floors
from benchmarks.performance.floors import ours
from benchmarks.performance.floors import work as w
from benchmarks.performance.gpu.messages import HAS_TORCH
from benchmarks.performance.gpu.rows import Rival, Row, distance, on_cpu

HIDDEN = 128, 1280


def step(label: str, hidden: int, small: bool) -> Iterator[Row]:
    """Yield the row of a method."""
    method, compressor, in_torch = floors.ROWS[label]
    work = w.work(4 if small else hidden)
    program = getattr(ours, method)(work, compressor)
    floor = floors.timer(*getattr(ours, f"{method}_floor")(work), work.batch)
    rivals = {"the floor": Rival(floor)}

    def move(state: object, batch: object) -> jax.Array:
        with jax.default_matmul_precision("highest"):  # rounding changes the top k
            after = program.step(jax.random.key(0), state, batch)
        return program.y(after) - program.y(state)

    wanted = on_cpu(move, program.state, work.batch)
    error = distance(jax.jit(move)(program.state, work.batch), wanted)
    if in_torch and HAS_TORCH:
        import torch

        from benchmarks.performance.floors import pytorch as steps
        from benchmarks.performance.gpu import pytorch

        first, second = (
            getattr(steps, method)(work, getattr(steps, in_torch)) for _ in range(2)
        )
        found = first().cpu().numpy() - np.asarray(program.y(program.state))
        if not (gap := distance(found, wanted)) < floors.TOLERANCE:
            raise SystemExit(f"{label}: PyTorch is {gap:.0%} of a step away.")
        torch.backends.cuda.matmul.allow_tf32 = method != "c2dfb"  # as in dbojax
        rivals["PyTorch"] = Rival(pytorch.eager(first), 0.5)
        if pytorch.IS_GPU:
            rivals["a CUDA graph"] = Rival(pytorch.graphed(second), 1)
    name = f"{label}, {len(work.y[1])} units"
    timer = floors.timer(program.step, program.state, work.batch)
    yield Row(name, timer, rivals, error)
