"""Property tests for custom methods, compressors, channels and estimators.

Each check raises an ``AssertionError`` that names the violated guarantee, the measured
error and its bound.
"""

from dbojax._tracing.collectives import wire
from dbojax.testing._components import (
    check_channel,
    check_compressor,
    check_hypergradient,
    check_law,
)
from dbojax.testing._method import check_method

__all__ = [
    "check_channel",
    "check_compressor",
    "check_hypergradient",
    "check_law",
    "check_method",
    "wire",
]
