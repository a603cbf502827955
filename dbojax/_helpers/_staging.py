"""Let the messages of independent exchanges share their collectives.

Between hosts, each collective costs a round trip. So an exchange is written as a
generator, which yields what it sends and receives what arrives. `staged` makes it a
plain function, and `together` runs several side by side while a step is traced. Any
other function, such as a user's channel, is simply called, and sends by itself.
"""

import functools
import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable, Generator, Iterable
from typing import Any, NamedTuple

from dbojax._helpers._traits import declare, declared


class Parcel(NamedTuple):
    """A message on its way between devices."""

    # Content -> what arrives, leaf by leaf. Parcels with equal routes travel together.
    route: Callable[[Any], Any]
    content: Any
    late: bool = False  # wait for the other routes, whose answers may take this one


type Stages[T] = Generator[Parcel, Any, T]


def staged[**P, T](generator: Callable[P, Stages[T]]) -> Callable[P, T]:
    """Turn a generator of parcels into a function that sends them."""

    @functools.wraps(generator)
    def function(*args: P.args, **kwargs: P.kwargs) -> T:
        return finish(generator(*args, **kwargs))

    # `help` and the reference show T. Text, since an annotation may name a later class.
    notes = get_annotations(generator, format=Format.STRING)
    if notes.get("return", "").startswith("Stages["):
        notes["return"] = notes["return"].removeprefix("Stages[")[:-1]
    function.__annotations__ = generator.__annotations__ = notes
    declare(function, generator=generator)
    return function


def stages[T](function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Stages[T]:
    """Call any function, and yield its parcels if it is `staged`."""
    if isinstance(function, functools.partial):
        args, kwargs = function.args + args, function.keywords | kwargs
        function = function.func
    if declared(type(function).__call__).generator:
        function = function.__call__
    if inspect.ismethod(function):
        function, args = function.__func__, (function.__self__, *args)
    if generator := declared(function).generator:
        return (yield from generator(*args, **kwargs))
    return function(*args, **kwargs)


def finish[T](started: Stages[T]) -> T:
    """Send all parcels of a generator, and return its result."""
    arrived = None
    while True:
        try:
            parcel = started.send(arrived)
        except StopIteration as end:
            return end.value
        arrived = parcel.route(parcel.content)


def in_one_round(*calls: Callable[[], Any]) -> list[Any]:
    """Return the results of independent calls, whose messages travel together."""
    return finish(together(map(stages, calls)))


def together[T](several: Iterable[Stages[T]]) -> Stages[list[T]]:
    """Run generators side by side, and join their parcels for each route."""
    running = list(several)
    results: list[Any] = [None] * len(running)
    waiting: dict[int, Parcel] = {}
    arrived: dict[int, Any] = dict.fromkeys(range(len(running)))
    while True:
        for i, content in arrived.items():
            try:
                waiting[i] = running[i].send(content)
            except StopIteration as end:
                results[i] = end.value
        if not waiting:
            return results
        first = min(waiting.values(), key=lambda parcel: parcel.late)
        aboard = [i for i, parcel in waiting.items() if parcel.route == first.route]
        arrived = yield first._replace(
            content={i: waiting.pop(i).content for i in aboard}
        )
