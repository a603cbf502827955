"""Data sets, their partitions over the nodes, padding and minibatches."""

from dbojax.data import episodes, samplers, text_files, texts
from dbojax.data._source import Source
from dbojax.data.datasets import Dataset, Shards, digits, distribute, stack
from dbojax.data.loading import load, names, read
from dbojax.data.padding import pad, weigh
from dbojax.data.partitions import (
    Partition,
    split,
    split_by_label,
    split_dirichlet,
    split_evenly,
)
from dbojax.data.sparse import SparseRows
from dbojax.nodes._padded import Samples, masked_mean

__all__ = [
    "Dataset",
    "Partition",
    "Samples",
    "Shards",
    "Source",
    "SparseRows",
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
