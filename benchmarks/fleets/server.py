"""The memory, storage and time of a server, each measured in a process of its own."""

import json
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import optax

import dbojax as dbo
from benchmarks.common import versions
from benchmarks.common.report import ROOT
from benchmarks.fleets import sites

FLEETS = (
    {"clients": 10_000, "answering": 100, "size": 200},
    {"clients": 40, "answering": 4, "size": 10**6},
)


def server_cost(
    clients: int, answering: int, size: int, views: bool, options: dict[str, Any]
) -> dict[str, str]:
    """Measure 20 rounds of a server of CD-Adam+, after all clients have taken part.

    All repeat one real reply, so that this process holds no states of theirs.
    """
    rng, times = np.random.default_rng(0), []
    protocol = dbo.optim.protocol(
        dbo.optim.cd_adam_plus(optax.adam(0.01), nodes=clients),
        lambda w, target: ((w - target) ** 2).sum(),
        np.zeros(size, "f4"),
        views=views,
    )
    with sites.serving(protocol, **options) as server:
        target = rng.standard_normal(size, "f4")
        [reply] = sites.replies(
            server, lambda *_: target, server.requests([0])
        ).values()
        for t in range(-10, 20):
            drawn = rng.permutation(clients)[:answering].tolist()
            begin = time.process_time(), time.perf_counter()
            requests = server.requests(range(t + 10, clients, 10) if t < 0 else drawn)
            replies = {
                c: reply._replace(
                    header=reply.header | {"tag": request.header["tag"], "client": c}
                )
                for c, request in requests.items()
            }
            assert not server.finish(replies).absent
            ended = time.process_time()
            if t >= -1:
                server.save()
            saving, wall = time.process_time() - ended, time.perf_counter() - begin[1]
            times.append([ended - begin[0], saving, wall])
        stored = sum(file.stat().st_size for file in Path(server.checkpoint).rglob("*"))
    of_round, of_save, wall = np.median(times[10:], 0)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    return {
        "peak memory, MB": f"{peak / 1e6:.0f}",
        "directory, MB": f"{stored / 1e6:.1f}",
        "round, CPU s": f"{of_round:.3f}",
        "saving it, CPU s": f"{of_save:.3f}",
        "both, wall s": f"{wall:.3f}",
    }


def rows() -> Iterator[dict[str, Any]]:
    for fleet in FLEETS:
        for title, views, options in (
            ("default", False, {}),
            ("`gone_after=None`", False, {"gone_after": None}),
            ("`views=True`", True, {}),
        ):
            arguments = json.dumps(fleet | {"views": views, "options": options})
            command = [sys.executable, "-P", __file__, arguments]
            printed = subprocess.check_output(command, env=versions.environment(ROOT))
            yield {"server": title} | fleet | json.loads(printed)


if __name__ == "__main__":
    print(json.dumps(server_cost(**json.loads(sys.argv[1]))))
