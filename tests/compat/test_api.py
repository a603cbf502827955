"""Programs written against a release keep working.

The releases are 0c96a62 (v0_1), 3b87925 (v0_2), 2be1587 (v0_3), de3482c (v0_4),
6792300e (v0_5), 4be2ff84 (v0_6), d83c95ec (v0_7), add649a2 (v0_8), 5698c506 (v0_9),
80c7b083 (v0_10), a8ae24e0 (v0_11), cf13f6cc (v0_12) and 30ab2e00 (v0_13).
"""

import functools
import importlib
import json
import re
from itertools import takewhile
from pathlib import Path
from typing import NotRequired, TypedDict, Unpack

import pytest

from tests.compat import bench_program, program
from tests.compat.interface import commands, described, names, parameters, words

DATA = Path(__file__).parent
RELEASES = [f"v0_{minor}" for minor in range(1, 14)]
# Its default showed a loss that methods lower without coming nearer to a solution.
CORRECTED = {("v0_1", "dbojax.plots.curves"), ("v0_2", "dbojax.plots.curves")}
# In float32, rounding errors dominated the differences of its default step.
CORRECTED |= {
    (release, f"dbojax.hypergradients{'.zeroth_order' * depth}")
    for release in RELEASES[:6]
    for depth in (1, 2)
}
# Its default step was wrong for an x far from 1.
CORRECTED |= {("v0_8", "dbojax.hypergradients.black_box")}


def recorded(release):
    return json.loads((DATA / release / "interface.json").read_text("utf-8"))


@pytest.mark.parametrize("release", RELEASES)
def test_every_public_name_is_still_there_and_takes_the_same_arguments(release):
    broken = {}
    for path, texts in recorded(release)["modules"].items():
        module = importlib.import_module(path)
        for name, old in texts.items():
            new = now(module, name, old)
            # None is False outside of a notebook.
            if path.startswith("dbojax.bench") and "progress=False" in old:
                new = new.replace(
                    "resume=True, progress=None", "resume=True, progress=False"
                )
            if not fits(old, new) and (release, f"{path}.{name}") not in CORRECTED:
                broken[f"{path}.{name}"] = old, new
    assert not broken


@pytest.mark.parametrize("release", RELEASES)
def test_star_imports_of_packages_give_the_same_names(release):
    lost = []
    for path, texts in recorded(release)["modules"].items():
        if hasattr(importlib.import_module(path), "__path__"):
            exec(f"from {path} import *", found := {})
            lost += [f"{path}.{n}" for n in texts if "." not in n and n not in found]
    assert not lost


def test_the_strategies_keep_the_types_that_their_module_imported():
    from dbojax import base, mixing
    from dbojax.strategies import Channel, Mix, Strategy

    assert (Channel, Mix, Strategy) == (base.Channel, mixing.Mix, base.Strategy)


def now(module, name, old):
    """Return today's text of a name; its path if it is still the same object."""
    try:
        value = functools.reduce(getattr, name.split("."), module)
        if old.startswith("= "):
            home, _, own = old[2:].rpartition(".")
            return old if getattr(importlib.import_module(home), own) is value else ""
    except (AttributeError, ImportError) as error:
        return f"missing: {error}"
    return described(name, value)[name]


def fits(old, new):
    """Tell whether all calls that fitted the old parameters fit the new ones."""
    if old == new or old == "value":
        return not new.startswith("missing")
    if old.startswith("= ") or old == "module" or new.startswith(("value", "missing")):
        return False
    if old.startswith("fields: ") and not new.startswith("fields: "):
        return False
    (first, named), (new_first, new_named) = map(by_kind, (old, new))
    kept = all(map(same, first, new_first)) and len(first) <= len(new_first)
    kept = kept and all(same(each, new_named.get(k, "")) for k, each in named.items())
    added = new_first[len(first) :] + [new_named[k] for k in new_named.keys() - named]
    return kept and all("=" in each or each.startswith("*") for each in added)


def by_kind(text):
    """Return the positional parameters, and those that are given by keyword by name."""
    parts = list(filter(None, text.removeprefix("fields: ").split(", ")))
    first = list(takewhile(lambda part: part[0] != "*", parts))
    named = [part for part in parts[len(first) :] if part != "*"]
    return first, {part.partition("=")[0]: part for part in named}


def same(old, new):
    """Compare name and default; `...` stands for a default that is no plain value."""
    name, _, default = old.partition("=")
    new_name, _, new_default = new.partition("=")
    unknown = new_default and "..." in (default, new_default)
    return name == new_name and (not default or unknown or default == new_default)


class Settings(TypedDict):
    clip: float
    average: NotRequired[float]


def variant(problem, step=0.1, **settings: Unpack[Settings]):
    """A function whose other parameters are keys of a type."""


def test_new_parameters_must_not_disturb_old_calls():
    today = ", ".join(parameters(variant))
    assert today == "problem, step=0.1, *, clip, average=..."
    for old in ("problem", "problem, *, clip", "problem, step=0.1, *, clip, average=1"):
        assert fits(old, today) == ("clip" in old)
    for old in (
        "step=0.1, problem",
        "problem, step=0.2, *, clip",
        "problem, *, clip=1",
    ):
        assert not fits(old, today)
    assert not fits("fields: problem", "problem")
    assert not fits("problem, *, step=0.1, clip", today)


@pytest.mark.parametrize("release", RELEASES)
def test_commands_take_the_same_options(release):
    today = commands()
    for command, options in recorded(release)["commands"].items():
        released = {re.sub(" .*", " VALUE", option) for option in options}
        assert released <= set(today[command]), command


@pytest.mark.parametrize("release", RELEASES[2:])
def test_commands_take_the_same_names(release):
    today = names()
    for place, released in recorded(release)["names"].items():
        assert set(released) <= set(today[place]), place


def test_a_list_of_names_is_read_without_arguments_and_defaults():
    text = "ring[:HOPS], top_k:K,20newsgroups\n  c2dfb (sign), mlp[:WIDTH...] a.py:b"
    assert words(text) == ["ring", "top_k", "20newsgroups", "c2dfb", "mlp"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "part", program.PARTS + bench_program.PARTS, ids=lambda part: part.__name__
)
@pytest.mark.usefixtures("bench_on_one_device")
def test_a_program_still_runs(part, tmp_path):
    part(*[tmp_path] * part.__code__.co_argcount)
