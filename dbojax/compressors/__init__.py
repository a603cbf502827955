"""Compressors: sparsifiers, quantizers and wrappers.

A count ``k`` is an int (entries) or a float in (0, 1] (a fraction of the length), so
``1`` keeps one entry and ``1.0`` keeps all. Compressors take any tree of real
floating-point arrays as one vector; :func:`per_leaf` compresses each leaf separately.

The formulas give ``delta`` of contractions and ``omega`` of unbiased compressors.
"""

from dbojax.compressors._blockwise import blockwise
from dbojax.compressors.direct import with_roundtrip
from dbojax.compressors.packed import codebook, coded_bytes, dct, ternary
from dbojax.compressors.quantised import cast, identity, int8, natural, qsgd, sign
from dbojax.compressors.sparse import (
    block_top_k,
    chunked_top_k,
    from_vectors,
    random_block,
    random_k,
    top_k,
)
from dbojax.compressors.wrappers import composed, multi_step, per_leaf, scaled

__all__ = [
    "block_top_k",
    "blockwise",
    "cast",
    "chunked_top_k",
    "codebook",
    "coded_bytes",
    "composed",
    "dct",
    "from_vectors",
    "identity",
    "int8",
    "multi_step",
    "natural",
    "per_leaf",
    "qsgd",
    "random_block",
    "random_k",
    "scaled",
    "sign",
    "ternary",
    "top_k",
    "with_roundtrip",
]
