"""The option ``step_rule`` of C²DFB and its baselines."""

import dataclasses

from dbojax._helpers import _check


@dataclasses.dataclass(frozen=True)
class AdaptiveSteps:
    r"""A ``step_rule`` for lower levels whose smoothness changes with x.

    While a network learns its features, the smoothness L of the lower level can grow by
    two orders of magnitude, so that constant step sizes are too small at first, or
    diverge later. This rule changes the meaning of a method's step sizes:

    - ``lower_step`` and ``linear_step`` are in units of 1 / L; start with 0.3 for
      C²DFB, and with 0.1 for the other methods. Each node tracks the largest
      eigenvalue of its lower Hessian by power iteration. L is the maximum over the
      nodes, which takes n steps to reach them, or a node's own while that is larger.
    - ``upper_step`` is a number, the learning rate of Adam; start with 0.01 for a
      small network. It rises linearly in the first tenth of the run, while the nodes'
      directions still disagree, and decays linearly to zero in the second half. Adam's
      denominator is at least 1 % of the largest mean direction so far.

    The rule costs one Hessian-vector product per step (30 in the first), and one more
    number in a packet. The metrics count one of each per step.

    Attributes:
        steps: number of steps of the run. x does not move after them, so ``run``
            refuses more.
        decay: decay rate of Adam's second moment, in (0, 1).

    Examples:
        >>> task = dbo.tasks.quadratic(n=4, dx=3, dy=5)
        >>> method = dbo.algorithms.c2dfb(
        ...     task.problem, graph=dbo.topology.ring(4), upper_step=0.1,
        ...     lower_step=0.3, step_rule=AdaptiveSteps(steps=200))
        >>> state = method.init(*dbo.replicate((task.x0, task.y0), 4))
        >>> state, _ = dbo.run(method, jax.random.key(0), state, task.batch, 200)
        >>> loss = task.exact.value(dbo.node_mean(state.x))
        >>> bool(loss < 1.01 * task.exact.value(task.exact.x_star))
        True
    """

    steps: int
    decay: float = 0.99

    def __post_init__(self) -> None:
        _check.count(self.steps, "steps", "steps")
        message = f"`decay` must be in (0, 1), got {self.decay}."
        _check.that(0 < self.decay < 1, message)
