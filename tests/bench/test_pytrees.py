"""Pytree classes reach a worker. This reads the internals of jaxlib and of Python."""

import dataclasses
import pickle

import jax
import pytest

from dbojax._helpers import _private_jax
from dbojax.bench.engine import parcels


def in_a_worker(tree):
    """Unpickle a tree as a process would that has not seen its class."""
    from cloudpickle import cloudpickle

    data = parcels.pack(tree)[0]
    by_id = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID
    del by_id[cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS[type(tree)]]
    copy = parcels.unpack(data, {}, {})
    assert type(copy) is not type(tree)
    return copy


def test_a_dataclass_reaches_a_worker_without_the_registry():
    @dataclasses.dataclass
    class Weights:
        name: str
        values: float
        bias: float
        cache: int = 0

    jax.tree_util.register_dataclass(Weights, ["bias", "values"], ["name"], ["cache"])
    copy = in_a_worker(Weights("a", 1.0, 2.0, 3))
    assert jax.tree.leaves(copy) == [2, 1]
    assert dataclasses.astuple(jax.tree.map(lambda a: -a, copy)) == ("a", -1, -2, 0)


def test_a_class_whose_registration_is_unknown_does_not_become_a_leaf(monkeypatch):
    @jax.tree_util.register_dataclass
    @dataclasses.dataclass
    class Weights:
        values: float

    def unknown(cls):
        raise KeyError(cls)

    monkeypatch.setattr(_private_jax, "pytree_entry", unknown)
    with pytest.raises(pickle.UnpicklingError, match="Weights cannot be registered"):
        in_a_worker(Weights(1.0))
