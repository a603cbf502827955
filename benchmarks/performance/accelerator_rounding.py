"""Round products and convolutions on a CPU as an accelerator does by default.

Unless the precision is "highest", a TPU rounds both factors to bfloat16, and an A100 or
H100 to TensorFloat32. Only products of two vectors stay exact here. The arguments after
the device are those of the command ``dbojax``:

    python -m benchmarks.performance.accelerator_rounding tpu bench --out results/tpu

The benchmark's workers round, too. `compare` takes the flags of `dbojax bench`, and
runs it on the CPU and with both roundings. It fails if a row differs from the CPU's by
over a point (1 % of a loss) and two standard errors of the paired difference:

    python -m benchmarks.performance.accelerator_rounding compare --out results/rounding
"""

import argparse
import contextlib
import functools
import math
import os
import sys
from collections.abc import Iterator
from typing import Any
from unittest import mock

import jax
from jax._src.interpreters import mlir
from jax._src.lib.mlir.dialects import hlo

from benchmarks.common.report import table
from benchmarks.performance.gpu import scores
from dbojax import bench, cli
from dbojax._tracing import executables
from dbojax.bench import command
from dbojax.bench.engine import executors, serving, store

MANTISSAS = {"gpu": 10, "tpu": 7}  # bits
_IN_WORKER = contextlib.ExitStack()


@contextlib.contextmanager
def rounding_of(device: str) -> Iterator[None]:
    """Compile all programs with the rounding of a device, also in workers."""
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
    plain = store.environment

    def environment(devices: int = 1) -> dict[str, str]:  # a key of the stored runs
        found = plain(devices)
        return found | {"devices": f"{found['devices']}, rounded as a {device.upper()}"}

    refusal = ValueError("The rounding does not reach an `executor`. Leave it out.")
    with (
        mock.patch.dict(rules, {each: rounded(each) for each in primitives}),
        # Without workers, the benchmark would find the programs of another rounding.
        mock.patch.dict(executables._kept, clear=True),
        # Workers are replaced when the environment changes.
        mock.patch.dict(os.environ, DBOJAX_ROUNDING=device),
        mock.patch.object(serving, "enter", functools.partial(_enter, device)),
        mock.patch.object(store, "environment", environment),
        mock.patch.object(executors.Worker, "submit", side_effect=refusal),
    ):
        jax.clear_caches()
        try:
            yield
        finally:
            jax.clear_caches()


def _enter(device: str, to_caller: Any) -> None:
    """Prepare a worker, which rounds until it ends."""
    serving.enter(to_caller)
    _IN_WORKER.enter_context(rounding_of(device))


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


def compare(arguments: list[str]) -> int:
    """Print the difference of each row from the CPU's; return 1 if one is too large."""
    command.add_arguments(parser := argparse.ArgumentParser())
    flags = parser.parse_args(arguments)

    def final(device: str) -> list[dict[str, Any]]:
        options = {"out": flags.out / device, "resume": not flags.fresh}
        with contextlib.nullcontext() if device == "cpu" else rounding_of(device):
            return scores.of(bench.run(*command.experiments_of(flags), **options))

    rows, status = [], 0
    for wanted, *rounded in zip(*map(final, ("cpu", *MANTISSAS)), strict=True):
        rows.append(row := {"row": wanted["name"]})
        for device, found in zip(MANTISSAS, rounded, strict=True):
            row["CPU"], gap, agrees = scores.compared(found, wanted)
            row[f"{device.upper()} - CPU"] = gap
            status |= not agrees
    print(*table(rows), sep="\n")
    return status


def main(device: str = "", *arguments: str) -> int | str:
    if device == "compare":
        return compare(list(arguments))
    if device not in MANTISSAS:
        return f"The first argument must be gpu, tpu or compare, got {device!r}."
    if arguments[:1] == ("launch",):
        return "The rounding does not reach the processes of `launch`."
    with rounding_of(device):
        return cli.main(list(arguments))


if __name__ == "__main__":
    # Workers import `_enter` by the name of its module.
    from benchmarks.performance import accelerator_rounding

    sys.exit(accelerator_rounding.main(*sys.argv[1:]))
