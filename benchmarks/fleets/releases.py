"""Fleets on this version and on 0.10.0, each measurement in a process of its own."""

import json
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common import versions
from benchmarks.common.report import ROOT, spread
from benchmarks.fleets import methods, quality, sites, traffic

RELEASE = "80c7b083"


def server_cost(clients: int, form: str, options: dict[str, Any]) -> dict[str, str]:
    """Measure a server of CD-Adam+ whose clients take turns, a tenth in each round.

    All repeat one real reply, so that this process holds no states of theirs.
    """
    setting = traffic.SETTING._replace(clients=clients)
    protocol, times = methods.protocol("CD-Adam+", setting, form), []
    with sites.serving(protocol, **options) as server:
        [reply] = sites.replies(server, traffic.noise, server.requests([0])).values()
        for t in range(13):
            begin = time.process_time()
            server_replies = {
                c: reply._replace(
                    header=reply.header | {"tag": request.header["tag"], "client": c}
                )
                for c, request in server.requests(range(t % 10, clients, 10)).items()
            }
            assert not server.finish(server_replies).absent
            if t >= 10:  # all clients have taken part
                ended = time.process_time()
                server.save()
                times.append([ended - begin, time.process_time() - ended])
        files = Path(server.checkpoint).glob("dbojax-save-13-*/*")
        stored = sum(file.stat().st_size for file in files)
    of_round, of_save = np.median(times, 0)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    return {
        "peak memory, MB": f"{peak / 1e6:.0f}",
        "checkpoint, MB": f"{stored / 1e6:.1f}",
        "round, CPU s": f"{of_round:.2f}",
        "saving it, CPU s": f"{of_save:.2f}",
    }


def called(commit: str | None, name: str, **arguments: Any) -> Any:
    """Return the result of a measurement on a commit; with None, on this checkout."""
    with tempfile.TemporaryDirectory() as folder:
        package = versions.checkout(commit, Path(folder)) if commit else ROOT
        command = [sys.executable, "-P", __file__, name, json.dumps(arguments)]
        printed = subprocess.check_output(command, env=versions.environment(package))
    return json.loads(printed)


def server() -> Iterator[dict[str, Any]]:
    for clients in 100, 1000:
        for title, commit, form, options in (
            ("0.10.0", RELEASE, "default", {}),
            ("default", None, "default", {}),
            ("`gone_after=None`", None, "default", {"gone_after": None}),
            ("`views=True`", None, "views", {}),
        ):
            cost = called(commit, "cost", clients=clients, form=form, options=options)
            yield {"server": title, "clients": clients} | cost


def departures() -> Iterator[dict[str, Any]]:
    new, old = called(None, "absences"), called(RELEASE, "absences")
    for name, own in new.items():
        yield {"test accuracy": name, "now": spread(own), "0.10.0": spread(old[name])}


if __name__ == "__main__":
    measure = {"cost": server_cost, "absences": quality.absences}[sys.argv[1]]
    print(json.dumps(measure(**json.loads(sys.argv[2]))))
