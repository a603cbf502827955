"""The data sets of the suite, as fields of an experiment."""

import os
from pathlib import Path
from typing import Any

DEVELOPMENT = "digits", "fashion", "letter", "clinc"
# Statlog's Landsat images, and the prices of ggplot2's diamonds. Run them only with
# final defaults. Once one of them has shaped a default, replace it by a new set.
CONFIRMATION = "satellite", "diamonds"


def fields(name: str) -> dict[str, Any]:
    """Return the fields that name a set's files in `$DBOJAX_DATA/suite`."""
    if name == "digits":
        return {}
    if name in ("fashion", "clinc"):
        return {"data": _found(f"{name}.npz")}
    files = {"data": _found(f"{name}.csv"), "test": _found(f"{name}_test.csv")}
    return files | {"label": "label"}


def _found(name: str) -> str:
    file = Path(os.environ.get("DBOJAX_DATA", ""), "suite", name)
    if not file.exists():
        raise SystemExit(
            f"{file} is missing. benchmarks/results/suite.md says how to get it; then "
            "set DBOJAX_DATA. The set `digits` needs no file."
        )
    return str(file)
