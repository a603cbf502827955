"""The memory of a step at 50 million entries, and the time of CD-Adam+'s update.

    python -m benchmarks.performance.memory --save
    taskset -c 0 python -m benchmarks.performance.memory --against COMMIT --only update

Memory is what the compiler reserves on one of four virtual CPU devices, each with one
node; nothing is allocated. With 150 leaves, a step takes minutes to compile.
"""

import argparse
import functools
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.common.report import ROOT, TIMINGS, header, insert, table
from benchmarks.common.versions import checkout

CHUNKS, LEAN = {"chunks": True}, {"windows": 1, "chunk": 1}
# Name, role of the network, and options.
COMPRESSING = [
    ("cd_adam_plus", "", {}),
    *((name, role, {}) for name in ("ef_soba_plus", "c2dfb_plus") for role in "xy"),
]
OTHERS = [
    ("cd_adam_plus", "", CHUNKS),
    *(("ef_soba_plus", role, CHUNKS) for role in "xy"),
    *(("fg2u_plus", role, options) for options in ({}, LEAN) for role in "xy"),
    *(("rafbo_plus", role, {}) for role in "xy"),
]
ADAM = "adam", "", {}


def measured(package: Path, *case: Any) -> dict[str, float]:
    script = Path(__file__).with_name("memory_cases.py")
    environment = {k: v for k, v in os.environ.items() if k != "PJRT_NPROC"}
    environment |= {"PYTHONPATH": str(package), "JAX_ENABLE_COMPILATION_CACHE": "0"}
    command = [sys.executable, script, json.dumps(case)]
    found = json.loads(subprocess.check_output(command, env=environment))
    print(package.name, *case, found, flush=True)
    return found


def memory_rows(leaves: int, cases: list, sharded: list, old: Path | None) -> Iterator:
    for case in cases:
        name, role, options = case
        now = measured(ROOT, "memory", *case, leaves, 1)
        keywords = "".join(f", `{key}={value}`" for key, value in options.items())
        row = {"method": f"`{name}`{keywords}" + f", network as {role}" * bool(role)}
        row |= {column: f"{models:.1f}" for column, models in now.items()}
        others = (
            {"with a model axis of 4": (ROOT, 4, case in sharded)} if sharded else {}
        )
        if old:
            others["before"] = old, 1, not options
        for column, (package, parts, applies) in others.items():
            found = applies and measured(package, "memory", *case, leaves, parts)
            row[column] = f"{found['temporaries']:.1f}" if found else ""
        yield row


def update_rows(old: Path | None) -> Iterator[dict]:
    for width in 96, 428:
        now = measured(ROOT, "update", width)
        row = {
            "parameters": f"{now['parameters'] / 1e6:.0f} million",
            "CD-Adam+, ms": f"{now['ours']:.0f}",
            "the mean and Adam, ms": f"{now['adam']:.0f}",
        }
        if old:
            before = measured(old, "update", width)["ours"]
            row |= {
                "before, ms": f"{before:.0f}",
                "ratio": f"{now['ours'] / before:.2f}",
            }
        yield row


ON_PAGE = "3-leaves", "update"


def main() -> None:
    few = [ADAM, *COMPRESSING]
    many = [case for case in few if case[1] != "y"]
    parts = {
        "3-leaves": functools.partial(memory_rows, 3, few + OTHERS, few),
        "150-leaves": functools.partial(memory_rows, 150, many, []),
        "update": update_rows,
    }
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="+", choices=parts, default=ON_PAGE)
    parser.add_argument("--against", help="a commit, for the columns 'before'")
    parser.add_argument("--save", action="store_true", help="write the page")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as work:
        old = options.against and checkout(options.against, Path(work))
        for part in options.only:
            lines = [*table(list(parts[part](old))), "", f"{header()}."]
            print(*lines, sep="\n")
            if options.save and part in ON_PAGE:
                insert(TIMINGS, "Timings", lines, part)


if __name__ == "__main__":
    main()
