"""Timers of PyTorch on the device of JAX, and its rivals for single messages."""

import math
import warnings
from collections.abc import Callable

import jax
import scipy.sparse
import torch

from benchmarks.common.timing import Repeated

IS_GPU = jax.default_backend() == "gpu"
torch.set_default_device("cuda" if IS_GPU else "cpu")


def eager(step: Callable) -> Repeated:
    """Time a step whose kernels Python launches."""

    def run(many: int) -> None:
        for _ in range(many):
            step()
        if IS_GPU:
            torch.cuda.synchronize()

    return Repeated(run)


def graphed(step: Callable) -> Repeated:
    """Time the replay of a step as a CUDA graph."""
    step()  # libraries must allocate their work space before the capture
    with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
        step()
    graph.step = step  # whose tensors the graph reads
    return eager(graph.replay)


def top_k(v: torch.Tensor, fraction: float) -> torch.Tensor:
    """Return v with zeros in place of all but the largest entries of each row."""
    kept = v.abs().topk(math.ceil(fraction * v.shape[1]), sorted=False).indices
    return torch.zeros_like(v).scatter_(1, kept, v.gather(1, kept))


def product(w: scipy.sparse.csr_array, v: jax.Array) -> Callable[[], list]:
    """Return a step that gives groups of columns of ``w @ v``, on a GPU by cuSPARSE.

    With 10⁷ columns at once, it leaves the last ones at zero.
    """
    parts = w.indptr, w.indices, w.data.astype("float32")
    with warnings.catch_warnings(action="ignore"):  # the format is "in beta state"
        matrix = torch.sparse_csr_tensor(*map(torch.tensor, parts), w.shape)
    groups = [group.contiguous() for group in tensor(v).split(10**6, 1)]
    return lambda: [matrix @ group for group in groups]


def tensor(v: jax.Array) -> torch.Tensor:
    """Return a copy of an array."""
    return torch.from_dlpack(v).clone()
