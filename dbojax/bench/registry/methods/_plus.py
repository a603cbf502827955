"""The builder of the "+" forms that have no step sizes."""

from collections.abc import Callable
from typing import Any, Literal

from dbojax import compressors
from dbojax.base import Algorithm
from dbojax.bench._method import Method, Setting, for_feedback


def untuned(
    label: str,
    factory: Callable[..., Algorithm],
    network: Literal["graph", "server"],
    **defaults: Any,
) -> Method:
    """Return a "+" form that needs only the number of steps."""

    def build(s: Setting, **keywords: Any) -> Algorithm:
        given: Any = s.compressor and for_feedback(s.compressor)
        if s.compressor is compressors.blockwise():  # then that of x is not rotated
            given = "blockwise"
        place = {"graph": s.mix} if network == "graph" else {}
        keywords = {"compressor": given} | place | defaults | keywords
        return factory(s.problem, s.steps, **keywords)

    return Method(
        label, build, network, "blockwise", relative=True, tuned=(), factory=factory
    )
