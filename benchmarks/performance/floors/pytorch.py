"""The steps in PyTorch: all nodes batched, gradients by hand, updates in place.

Each function returns ``step()``, which returns y of node 0 as a vector.
"""

import math
from collections.abc import Callable

import numpy as np
import torch

from benchmarks.performance.floors import work as w
from benchmarks.performance.floors.work import NODES, Work

torch.set_num_threads(1)


def top_k(copy, difference):
    """Add the largest fifth of each row of the difference to the copy."""
    k = math.ceil(0.2 * difference.shape[1])
    chosen = difference.abs().topk(k, sorted=False).indices
    copy.scatter_add_(1, chosen, difference.gather(1, chosen))


def sign(copy, difference):
    scale = difference.abs().mean(1, keepdim=True)
    copy.add_(torch.copysign(scale, difference))


def _layers(work, rows):
    """Return views of the kernels and biases in flat rows."""
    parts = rows.split([leaf.size for leaf in work.y], 1)
    shapes = [np.atleast_2d(leaf).shape for leaf in work.y]
    return [p.unflatten(1, shape) for p, shape in zip(parts, shapes, strict=True)]


def _gradient(work, rows, samples, out=None):
    """Return the gradient of the cross-entropy at each node."""
    (inputs, onehot), (first, bias, second, offset) = samples, _layers(work, rows)
    hidden = torch.baddbmm(bias, inputs, first).relu_()
    error = torch.baddbmm(offset, hidden, second).softmax(2).sub_(onehot).div_(w.BATCH)
    back = (error @ second.mT).mul_(hidden > 0)
    parts = inputs.mT @ back, back.sum(1), hidden.mT @ error, error.sum(1)
    return torch.cat([part.flatten(1) for part in parts], 1, out=out)


def _start(work):
    y = torch.tensor(np.concatenate([leaf.ravel() for leaf in work.y]))
    batch = [(torch.tensor(a), torch.eye(10)[targets]) for a, targets in work.batch]
    return y, *batch


def c2dfb(work: Work, add_sent: Callable) -> Callable:
    start, upper, lower = _start(work)
    x, y = torch.tensor(work.x).repeat(NODES, 1), start.repeat(NODES, 1)
    x_tracker, x_last = torch.zeros_like(x), torch.zeros_like(x)
    # the variable, its tracker, the last direction, and both reference points
    y, z = ([y.clone(), 0 * y, 0 * y, y.clone(), 0 * y] for _ in range(2))

    eye = torch.eye(NODES)
    pull = (eye.roll(1, 0) + eye.roll(-1, 0) - 2 * eye) / 3  # W - I of a ring

    def track(state, penalized):
        v, tracker, direction, v_hat, tracker_hat = state
        add_sent(v_hat, v - v_hat)
        add_sent(tracker_hat, tracker - tracker_hat)
        tracker.addmm_(pull, tracker_hat, alpha=w.INNER_GAMMA).sub_(direction)
        _gradient(work, v, lower, out=direction)  # a CUDA graph needs fixed tensors
        _layers(work, direction)[0].addcmul_(x.exp()[..., None], _layers(work, v)[0])
        if penalized:
            direction.add_(_gradient(work, v, upper), alpha=1 / w.PENALTY)
        tracker.add_(direction)
        v.addmm_(pull, v_hat, alpha=w.INNER_GAMMA).sub_(tracker, alpha=w.LOWER)

    def step():
        squares = [_layers(work, v[0])[0].square().sum(2) for v in (y, z)]
        direction = w.PENALTY / 2 * x.exp() * (squares[0] - squares[1])
        x_tracker.add_(w.OUTER_GAMMA * pull @ x_tracker + direction - x_last)
        x.add_(w.OUTER_GAMMA * pull @ x - w.UPPER * x_tracker)
        x_last.copy_(direction)
        for _ in range(w.ROUNDS):
            track(y, penalized=True)
            track(z, penalized=False)
        return y[0][0]

    return step


def cd_adam(work: Work, add_sent: Callable) -> Callable:
    y, _, lower = _start(work)
    workers, known = torch.zeros(NODES, len(y)), torch.zeros(1, len(y))
    optimizer = torch.optim.Adam(
        [y], w.RATE, (0.9, 0.99), amsgrad=True, fused=True, capturable=y.is_cuda
    )
    y.grad = known[0]

    def step():
        add_sent(workers, _gradient(work, y.expand(NODES, -1), lower).sub_(workers))
        add_sent(known, workers.mean(0, keepdim=True).sub_(known))
        optimizer.step()
        return y

    return step
