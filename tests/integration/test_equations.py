"""The files with the equations of the methods hold no barriers and no traits."""

import ast
from pathlib import Path

import pytest

import dbojax

PACKAGE = Path(dbojax.__file__).parent
EQUATIONS = [
    "channels/_codec.py",
    *(f"_systems/{name}.py" for name in ("cd_adam/plus", "c2dfb/step")),
    "_systems/rabo/published.py",
    *(f"_systems/soba/{name}.py" for name in ("update", "optimistic", "local")),
    *(
        f"_systems/step_sizes/{name}.py"
        for name in ("upper", "measurements", "rule", "automatic", "penalized")
    ),
]
# `_joined.marked` may stay: it wraps a finished function, and changes no equation.
MACHINERY = {
    *("_memory", "settled", "optimization_barrier", "platform_dependent"),
    *("_traits", "declare", "declared", "_precision", "shard_map"),
}


def names(source):
    """Return the modules, functions and attributes that a file's code names."""
    found = set()
    for node in ast.walk(ast.parse(source)):
        for field in "module", "name", "attr", "id":
            found.update(str(getattr(node, field, "")).split("."))
    return found


@pytest.mark.parametrize("file", EQUATIONS)
def test_machinery_stays_in_routes_and_doors(file):
    assert not names((PACKAGE / file).read_text("utf-8")) & MACHINERY


@pytest.mark.parametrize(
    "source",
    [
        "from dbojax._helpers._memory import is_large",
        "from dbojax._helpers import _traits as t",
        "a = jax.lax.optimization_barrier(a)",
    ],
)
def test_each_way_to_name_machinery_is_found(source):
    assert names(source) & MACHINERY
