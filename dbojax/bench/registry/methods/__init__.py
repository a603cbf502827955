"""The methods of the package by name, each built from a `Setting`."""

from dbojax.bench._method import SCHEDULES, Method, Setting
from dbojax.bench.registry.methods import (
    _decentralized,
    _federated,
    _local_updates,
    _recipes,
    _server,
    _single_level,
    _unrolled,
)
from dbojax.bench.registry.methods._single_level import amsgrad, minimizing

__all__ = ["METHODS", "SCHEDULES", "Method", "Setting", "amsgrad", "minimizing"]

_KINDS = (
    _decentralized,
    _server,
    _unrolled,
    _federated,
    _single_level,
    _local_updates,
    _recipes,
)
METHODS: dict[str, Method] = {
    name: method for kind in _KINDS for name, method in kind.METHODS.items()
}
