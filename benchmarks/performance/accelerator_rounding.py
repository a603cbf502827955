"""Round products and convolutions on a CPU as an accelerator does by default.

Unless the precision is "highest", a TPU rounds both factors to bfloat16, and an A100 or
H100 to TensorFloat32. Only products of two vectors stay exact here. The arguments after
the device are those of the command ``dbojax``:

    python -m benchmarks.performance.accelerator_rounding tpu bench --out results/tpu

Use a new output directory, since stored runs do not know of the rounding.
"""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Iterator
from unittest import mock

import jax
from jax._src.interpreters import mlir
from jax._src.lib.mlir.dialects import hlo

from dbojax import cli

MANTISSAS = {"gpu": 10, "tpu": 7}  # bits


@contextlib.contextmanager
def rounding_of(device: str) -> Iterator[None]:
    """Compile all programs with the rounding of a device, in all threads."""
    rules = mlir._platform_specific_lowerings["cpu"]

    def rounded(primitive):
        exact = rules.get(primitive) or mlir._lowerings[primitive]

        def rule(context, *factors, **options):
            if _is_rounded(primitive, context.avals_in, options):
                factors = [
                    hlo.reduce_precision(v, 8, MANTISSAS[device]) for v in factors
                ]
            return exact.rule(context, *factors, **options)

        return mlir.LoweringRuleEntry(rule, exact.inline)

    primitives = jax.lax.dot_general_p, jax.lax.conv_general_dilated_p
    with mock.patch.dict(rules, {each: rounded(each) for each in primitives}):
        jax.clear_caches()
        try:
            yield
        finally:
            jax.clear_caches()


def _is_rounded(primitive, factors, options) -> bool:
    highest = options["precision"] == (jax.lax.Precision.HIGHEST,) * 2
    if highest or any(factor.dtype != "float32" for factor in factors):
        return False
    if primitive is jax.lax.conv_general_dilated_p:
        return True
    return any(
        math.prod(n for i, n in enumerate(factor.shape) if i not in (*summed, *batch))
        > 1
        for factor, summed, batch in zip(
            factors, *options["dimension_numbers"], strict=True
        )
    )


if __name__ == "__main__":
    with rounding_of(sys.argv[1]):
        sys.exit(cli.main(sys.argv[2:]))
