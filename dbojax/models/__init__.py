"""Flax models as variables of a method, and small networks for the tasks."""

from typing import TYPE_CHECKING

from dbojax._helpers import _lazy
from dbojax.models import causal_lm
from dbojax.models.convolution import conv_by_patches
from dbojax.models.model import Model, from_flax, split

if TYPE_CHECKING:
    from dbojax.models.networks import CNN, MLP, ResNet

__all__ = [
    "CNN",
    "MLP",
    "Model",
    "ResNet",
    "causal_lm",
    "conv_by_patches",
    "from_flax",
    "split",
]

_NEED_FLAX = "CNN", "MLP", "ResNet"
_lazy.export(__name__, {name: f"{__name__}.networks:{name}" for name in _NEED_FLAX})
