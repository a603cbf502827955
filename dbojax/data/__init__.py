"""Data sets, their partitions over the nodes, padding and minibatches."""

from typing import TYPE_CHECKING

from dbojax.data import episodes, samplers
from dbojax.data._source import Source
from dbojax.data.datasets import Dataset, Samples, Shards, digits, distribute, stack
from dbojax.data.loading import load, names, read
from dbojax.data.padding import masked_mean, pad, weigh
from dbojax.data.partitions import (
    Partition,
    split,
    split_by_label,
    split_dirichlet,
    split_evenly,
)
from dbojax.data.sparse import SparseRows

if TYPE_CHECKING:  # `_legacy.paths` loads these on demand
    from dbojax._applications.language import corpora, text_files, texts

__all__ = [
    "Dataset",
    "Partition",
    "Samples",
    "Shards",
    "Source",
    "SparseRows",
    "corpora",
    "digits",
    "distribute",
    "episodes",
    "load",
    "masked_mean",
    "names",
    "pad",
    "read",
    "samplers",
    "split",
    "split_by_label",
    "split_dirichlet",
    "split_evenly",
    "stack",
    "text_files",
    "texts",
    "weigh",
]
