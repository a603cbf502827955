"""pyarrow, imported at its first use: it takes a quarter of the time of our import."""

import importlib
from typing import TYPE_CHECKING, Any


class _Module:
    def __init__(self, name: str):
        self._name = name

    def __getattr__(self, name: str) -> Any:
        return getattr(importlib.import_module(self._name), name)


if TYPE_CHECKING:
    import pyarrow as pa
    import pyarrow.csv as pcsv
    import pyarrow.parquet as pq
else:
    pa, pcsv, pq = map(_Module, ("pyarrow", "pyarrow.csv", "pyarrow.parquet"))
pc: Any = _Module("pyarrow.compute")  # type checkers miss its generated functions
