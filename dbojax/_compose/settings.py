"""Types of the keyword arguments that the methods share."""

from typing import Required, TypedDict

import jax
import optax

from dbojax._compose.step_rule import AdaptiveSteps
from dbojax.base import Channel, Oracle

type StepSize = float | jax.Array | optax.Schedule
type Step = StepSize | optax.GradientTransformation


class Lower(TypedDict, total=False):
    """Channels, and step sizes of the lower level."""

    channel: Required[Channel]  # sends x
    lower_channel: Channel | None  # sends y and z; by default `channel`
    lower_step: Required[Step]  # step size of y, a schedule, or an optax transform
    linear_step: Step | None  # the same for z; by default `lower_step`
    clip: float  # clipping radius of z at each node
    participants: int | None  # number of workers sampled in each step; None: all


class Steps(Lower, total=False):
    """Channels, and step sizes of both levels."""

    upper_step: Required[Step]  # step size of x, a schedule, or an optax transform


class WithOracle(Lower, total=False):
    """Channels, step sizes of the lower level, and directions."""

    oracle: Oracle | None  # local directions; None: those of the method


class Settings(Steps, WithOracle, total=False):
    """Arguments that all methods share."""


class Averaged(Settings, total=False):
    """Arguments of methods with a moving average of the hypergradient."""

    average: float  # weight of the newest direction, in (0, 1]


class LocalInverse(TypedDict, total=False):
    """Arguments of methods whose nodes invert their own Hessians, and so have no z."""

    channel: Required[Channel]  # sends x
    lower_channel: Channel | None  # sends y; by default `channel`
    upper_step: Required[Step]  # step size of x, a schedule, or an optax transform
    lower_step: Required[Step]  # the same for y
    oracle: Oracle | None  # local directions that do not use z
    participants: int | None  # must be None
    smoothness: float | jax.Array | None  # upper bound for the Hessians' eigenvalues
    terms: int  # number of terms of the Neumann series
    random: bool  # sample one term of the series instead of summing all
    step_rule: AdaptiveSteps | None  # changes the units of the step sizes
