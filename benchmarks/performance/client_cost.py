"""Our share of the time that a client on Flower takes for a message.

    python -m benchmarks.performance.client_cost --against 6792300e

It needs the extra `flower`. Both versions have JAX's compilation cache. The first two
messages fill the caches, and the table has the median CPU seconds of the next three.
"""

import argparse
import compileall
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np

from benchmarks.common.report import ROOT, header, table
from benchmarks.common.versions import checkout

PARTS = "JAX, optax and Flower", "our import", "the protocol", "the reply"


def measured(name: str, package: Path) -> np.ndarray:
    compileall.compile_dir(package / "dbojax", quiet=1)  # as pip does
    with tempfile.TemporaryDirectory() as directory:
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(map(str, (package, ROOT))),
            "JAX_COMPILATION_CACHE_DIR": f"{directory}/cache",
            "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": "0",
            "FLWR_TELEMETRY_ENABLED": "0",
        }
        command = sys.executable, Path(__file__).with_name("client_message.py")
        lines = subprocess.check_output([*command, name, directory], env=environment)
    return np.median(json.loads(lines.splitlines()[-1])[2:], axis=0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--against", help="a commit")
    parser.add_argument("--only", nargs="+", default=["EF-SOBA+", "CD-Adam+", "RABO"])
    options, rows = parser.parse_args(), []
    with tempfile.TemporaryDirectory() as directory:
        old = options.against and checkout(options.against, Path(directory))
        for name in options.only:
            now = measured(name, ROOT)
            row = dict(zip(PARTS, now, strict=True)) | {"ours": now[1:].sum()}
            if old:
                before = measured(name, old)[1:].sum()
                row |= {options.against: before, "ratio": row["ours"] / before}
            rows.append({"method": name} | {k: f"{v:.2f}" for k, v in row.items()})
    print(*table(rows), "", f"{header()}.", sep="\n")


if __name__ == "__main__":
    main()
