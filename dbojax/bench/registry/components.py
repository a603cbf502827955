"""Components by name: ``top_k:0.3``, ``c2dfb:penalty=100``, ``my_file.py:name``."""

import functools
import hashlib
import importlib.util
import inspect
import re
import sys
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple, Unpack, get_args, get_origin

import numpy as np

from dbojax import compressors, data, mixing, topology
from dbojax._helpers import _check
from dbojax.base import Compressor
from dbojax.bench._names import IN_FILE, SPARSIFIERS, Named, name_of, value_of
from dbojax.mixing import Mix

# Annotations of the arguments that a text can give.
_PLAIN = re.compile(r"\b(float|int|bool|str|StepSize|Step|Any)\b")

COMPRESSORS: dict[str, Callable[..., Compressor | None]] = {
    "none": lambda: None,
    **SPARSIFIERS,
    "qsgd": compressors.qsgd,
    "blockwise": compressors.blockwise,
    "codebook": compressors.codebook,
    "int8": compressors.int8,
    "natural": compressors.natural,
    "ternary": compressors.ternary,
    "sign": compressors.sign,
}


def _torus(n: int) -> np.ndarray:
    rows = max(k for k in range(1, n + 1) if n % k == 0 and k * k <= n)
    return topology.torus(rows, n // rows)


GRAPHS: dict[str, Callable[..., np.ndarray]] = {
    "ring": topology.ring,
    "torus": _torus,
    "star": topology.star,
    "complete": topology.complete,
    "erdos_renyi": lambda n, p=0.4, seed=0: topology.erdos_renyi(n, p, seed),
}
PARTITIONS: dict[str, Callable[..., data.Partition]] = {
    "iid": lambda: data.split_evenly,
    "label": lambda h: functools.partial(data.split_by_label, h=h),
    "dirichlet": lambda alpha: functools.partial(data.split_dirichlet, alpha=alpha),
}


class Found(NamedTuple):
    """A component, and what its text says about it."""

    name: str  # without a file's path, and without arguments
    value: Any
    numbers: list[float]
    keywords: dict[str, Any]
    code: str = ""  # digest of a user's file, as it was executed


def look_up(kind: str, known: Mapping[str, Any], given: Any) -> Found:
    """Return the component that a text names; an object stands for itself."""
    if not isinstance(given, str):
        value = given.value if isinstance(given, Named) else given
        return Found(name_of(given, kind), value, [], {})
    if match := IN_FILE.fullmatch(given):
        names, code = _execute(Path(match["path"]).expanduser())
        name, arguments = match["name"], match["arguments"]
        _check.that(name in names, f"{match['path']} does not define `{name}`.")
    else:
        name, _, arguments = given.partition(":")
        name, names, code = name.replace("-", "_"), known, ""
        choices = f"Choose from {', '.join(known)}, or write `file.py:name`."
        _check.that(name in known, f"There is no {kind} {given!r}. {choices}")
    numbers, keywords = [], {}
    for word in arguments.split(":") if arguments else []:
        key, is_keyword, value = word.rpartition("=")
        key, value = key.replace("-", "_"), value_of(value)
        if is_keyword:
            _check.that(key not in keywords, f"{given!r} sets `{key}` twice.")
            keywords[key] = value
        else:
            message = f"The arguments of {given!r} must be numbers, or `name=value`."
            _check.that(type(value) in (int, float), message)
            numbers.append(value)
    return Found(name, names[name], numbers, keywords, code)


def make(kind: str, known: Mapping[str, Callable], given: Any, *first: Any) -> Any:
    """Call the function that a text names, with ``first`` and the text's arguments.

    An object is returned as it is. A model's function that takes ``rngs`` is returned
    with its other arguments, so that each seed can call it. If ``rngs`` is its first
    parameter, it does not get ``first``.
    """
    name, function, numbers, keywords, _ = look_up(kind, known, given)
    if not isinstance(given, str):
        return function
    _check.that(callable(function), f"The {kind} {given!r} must be a function.")
    # The metaclass of an nnx module hides the arguments of its class.
    shown = (
        functools.partial(function.__init__, None)
        if inspect.isclass(function)
        else function
    )
    signature = inspect.signature(shown)
    later = {"rngs": None} if kind == "model" and "rngs" in signature.parameters else {}
    if later and next(iter(signature.parameters)) == "rngs":
        first = ()
    if keywords:
        check_keywords(f"The {kind} {name}", keywords, keywords_of(shown, len(first)))
    try:
        signature.bind(*first, *numbers, **keywords | later)
    except TypeError as error:
        form = usage(name, shown, len(first))
        raise ValueError(f"The {kind} {given!r}: {error}. Write {form}.") from None
    bound = functools.partial(function, *first, *numbers, **keywords)
    return bound if later else bound()


def mixer(graph: Any, n: int) -> Mix:
    """Return gossip over a named graph, a function of n, or a graph of any kind."""
    graph = make("graph", GRAPHS, "ring" if graph is None else graph, n)
    return mixing.of_graph(graph(n) if callable(graph) else graph)


def keywords_of(function: Callable, given: int = 0) -> dict[str, Any]:
    """Return the arguments that a text can set, with their defaults or None.

    The keys of ``**settings: Unpack[Settings]`` count, too. The first ``given``
    arguments do not.
    """
    found = {}
    for each in list(inspect.signature(function).parameters.values())[given:]:
        if each.kind is each.VAR_KEYWORD:
            keys = _unpacked(each.annotation, function)
            found |= {key: None for key, kind in keys.items() if _is_plain(kind)}
        elif each.kind is not each.VAR_POSITIONAL and _is_plain(each.annotation):
            found[each.name] = None if each.default is each.empty else each.default
    return found


def _unpacked(annotation: Any, function: Any) -> dict[str, Any]:
    if isinstance(annotation, str) and annotation.startswith("Unpack["):
        annotation = Unpack[inspect.unwrap(function).__globals__[annotation[7:-1]]]  # type: ignore
    is_unpacked = get_origin(annotation) is Unpack
    return get_args(annotation)[0].__annotations__ if is_unpacked else {}


def _is_plain(annotation: Any) -> bool:
    outermost = re.sub(r"\[.*\]", "", str(annotation))
    return annotation is inspect.Parameter.empty or bool(_PLAIN.search(outermost))


def check_keywords(whose: str, given: Collection[str], known: Collection[str]) -> None:
    """Check that all keywords exist; the error lists those that do."""
    for name in given:
        choices = f"It has {', '.join(known)}." if known else "It has none."
        _check.that(name in known, f"{whose} has no keyword `{name}`. {choices}")


def usage(name: str, function: Callable, given: int = 0) -> str:
    """Return how a component is written, e.g. ``ring[:HOPS]``."""
    for each in list(inspect.signature(function).parameters.values())[given:]:
        argument = f":{each.name.upper()}"
        if each.kind is each.VAR_POSITIONAL:
            name += f"[{argument}...]"
        elif each.kind is not each.KEYWORD_ONLY:
            name += argument if each.default is each.empty else f"[{argument}]"
    return name


def _execute(path: Path) -> tuple[dict[str, Any], str]:
    """Return the names that a file defines, and the digest of what was executed.

    The file may import the files next to it.
    """
    name = f"_dbojax_bench_{path.stem}"
    spec = importlib.util.spec_from_file_location(name, path)
    if not (path.is_file() and spec and spec.loader):
        raise FileNotFoundError(f"There is no file {path}.")
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    sys.path.insert(0, directory := str(path.resolve().parent))
    source = path.read_bytes()
    digest = hashlib.sha256(source).hexdigest()
    try:
        # Not the loader's bytecode cache, which misses edits within one second.
        exec(compile(source, path, "exec"), vars(module))
    finally:
        sys.path.remove(directory)
    return vars(module), digest
