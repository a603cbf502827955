"""The names of components, as texts have them and as tables show them."""

import functools
import inspect
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from dbojax import compressors, data

IN_FILE = re.compile(r"(?P<path>.+?\.py):(?P<name>\w+)(:(?P<arguments>.*))?")
_WORDS = {"true": True, "false": False, "none": None}
_NUMBER = r"(\d*\.?\d+(?:e-?\d+)?)"
_PRINTED = {
    rf"\berdos_renyi:(?:p=)?{_NUMBER}(?!:\S|\.?\d)": r"Erdős–Rényi (\1)",
    r"\berdos_renyi\b": "Erdős–Rényi",
    rf"\blabel:(?:h=)?{_NUMBER}": r"label skew \1",
    rf"\bdirichlet:(?:alpha=)?{_NUMBER}": r"Dirichlet (\1)",
    r"\b(word|few|loss|linear)_(coefficients|shot|tuning|distillation)\b": r"\1 \2",
    r"(?<!`)\b(upper|lower|linear)_step\b": r"\1 step",
}

SPARSIFIERS = {
    "top_k": compressors.top_k,
    "block_top_k": compressors.block_top_k,
    "random_k": compressors.random_k,
    "random_block": compressors.random_block,
}


class Named(NamedTuple):
    """An object with its name in tables and figures."""

    name: str
    value: Any


def name_of(given: Any, kind: str = "component") -> str:
    """Return the text of a component without the path of a file, or name an object."""
    if isinstance(given, str):
        match = IN_FILE.fullmatch(given)
        return given[match.start("name") :] if match else given
    if isinstance(given, functools.partial):
        return name_of(given.func, kind) + written(given.keywords)
    if isinstance(given, Named | data.Dataset):
        return given.name
    if inspect.isfunction(given) or inspect.isclass(given):
        return f"own {kind}" if given.__name__ == "<lambda>" else given.__name__
    return type(given).__name__ if kind == "model" else f"own {kind}"


def written(keywords: Mapping[str, Any]) -> str:
    """Write keywords as they follow a name; objects among them are left out."""
    plain = (k for k, v in keywords.items() if isinstance(v, int | float | str | None))
    return "".join(f":{name}={keywords[name]}" for name in plain)


def in_words(text: str) -> str:
    """Write a compressor for readers: ``top_k:0.2`` becomes ``top 20 %``."""
    name, _, size = text.partition(":")
    if name == "blockwise":
        units = iter(["levels", "per block"])  # of the positional arguments
        words = [
            w if "=" in w else f"{w} {next(units, '')}" for w in text.split(":")[1:]
        ]
        return ", ".join([name, *words]).replace("=true", "")
    amount = value_of(size)
    if name not in SPARSIFIERS or not isinstance(amount, int | float):
        return text
    shown = amount if isinstance(amount, int) else f"{100 * amount:g} %"
    return f"{name.removesuffix('_k').replace('_', ' ')} {shown}"


def for_print(text: str) -> str:
    """Write the names of components in a text as a paper would."""
    for pattern, words in _PRINTED.items():
        text = re.sub(pattern, words, text)
    return text


def value_of(word: str) -> Any:
    """Return the number, the truth value or the text that a word is."""
    for kind in int, float:
        try:
            return kind(word)
        except ValueError:
            continue
    return _WORDS.get(word.lower(), word)
