"""What newer versions of JAX remove. The gate runs this file on the newest, too."""

import dataclasses
import pickle
import warnings

import jax
import numpy as np
import pytest

from dbojax._helpers import _private_jax
from dbojax.bench.engine import parcels, stacking

DEPRECATED = "jax.sharding.SingleDeviceSharding is deprecated"


def test_only_orbax_may_use_a_deprecated_name():
    def warn(module):
        warnings.warn_explicit(DEPRECATED, DeprecationWarning, "file.py", 1, module)

    warn("orbax.checkpoint._src.sharding_utils")
    warn("/site-packages/orbax/checkpoint/_src/sharding_utils")  # in a worker
    with pytest.raises(DeprecationWarning):
        warn(stacking.__name__)


def test_results_move_to_the_device_that_scores():
    elsewhere = jax.device_put(np.zeros(2), jax.devices()[1])
    array, shape = stacking.on_one_device((elsewhere, jax.ShapeDtypeStruct((2,), int)))
    assert array.devices() == shape.sharding.device_set == {jax.devices()[0]}
    assert stacking.on_one_device(array) is array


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
