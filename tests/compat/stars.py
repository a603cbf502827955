"""Half-finished runs of C²DFB+ on a slow graph: a star with a spectral gap of 1/12.

In a checkout of the release, this writes the files that `test_stars.py` opens:

    PYTHONPATH=. python stars.py stars.tar.xz
"""

import sys
import tarfile
import tempfile
from pathlib import Path

import jax
import numpy as np

import dbojax as dbo
from tests.compat import serialized

NODES = 12
GRAPH, SHIFTS = dbo.topology.star(NODES), np.linspace(0.3, 2.9, NODES)
OPTIONS = {"default": {}, "mesh": {}, "uncompressed": {"compressor": None}}


def start(name, **options):
    """Return a step, its first state, and the mesh if it has one."""
    method = dbo.algorithms.c2dfb_plus(
        serialized.PROBLEM, serialized.STEPS, graph=GRAPH, **OPTIONS[name], **options
    )
    x = serialized.variable(4)
    if name == "mesh":
        mesh = serialized.four()
        return method.step, dbo.start(method, x, x, mesh, NODES), mesh
    return method.step, method.init(*dbo.replicate((x, x), NODES)), None


def main(path):
    with tempfile.TemporaryDirectory() as top, tarfile.open(path, "w:xz") as archive:
        for name in OPTIONS:
            serialized.record(Path(top, name), *start(name), shifts=SHIFTS)
        for file in Path(top).rglob("commit_success.txt"):
            file.write_text(file.read_text().replace(top, ""))
        archive.add(top, ".")


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    jax.config.update("jax_num_cpu_devices", 8)
    main(sys.argv[1])
