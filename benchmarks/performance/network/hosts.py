"""Processes of one host in a network namespace, whose only link they share.

This needs Linux, the right to make namespaces, and `tc` (Debian's iproute2). A delay
also needs `wirefilter` (Debian's vde2), and the right to real-time priority.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.common.cases import printed

HERE = Path(__file__).resolve().parent
LINK = "DBOJAX_BENCHMARK_LINK"  # names the interface, and is set only in a namespace
# Each packet has its own headers, as on Ethernet.
LOOPBACK = f"ip link set lo up mtu 1500 gso_max_segs 1; export {LINK}=lo"
# Packets leave through one tap, wait in `wirefilter`, and come back through another.
# A hub connects them, since the pipes of `dpipe` can damage packets.
DETOUR = f"""
for tap in out back; do
    ip tuntap add $tap mode tap
    ip link set $tap up address 02:00:00:00:00:01 arp off txqueuelen 10000
    for option in accept_local route_localnet; do
        echo 1 > /proc/sys/net/ipv4/conf/$tap/$option
    done
done
hub=$(mktemp -d)/hub
chrt --rr 2 vde_switch --daemon --hub --tap out --sock $hub </dev/null >&2
sleep infinity 2>/dev/null |
    chrt --rr 2 wirefilter -v $hub:tap://back -d {{delay}} >&2 &
sleep 2
ip route add 127.0.0.0/8 dev out src 127.0.0.1 table 100
ip rule add pref 1 iif lo lookup 100
ip rule add pref 2 lookup local
ip rule del pref 0
export {LINK}=out
"""


def can_isolate() -> bool:
    """Return whether this user may have a network namespace."""
    has_tools = all(map(shutil.which, ("unshare", "ip", "tc")))
    return has_tools and not subprocess.call(
        isolated(["true"]), stderr=subprocess.DEVNULL
    )


def loopback() -> int:
    """Return the bytes that the kernel has sent over the link of this namespace."""
    lines = Path("/proc/net/dev").read_text("ascii").splitlines()[2:]
    counters = dict(line.strip().split(":") for line in lines)
    return int(counters[os.environ[LINK]].split()[8])


def shape(rate: int) -> None:
    """Limit the link of this namespace to Mbit/s."""
    # A large bucket would fill during the computation, and hide it. The queue never
    # drops a packet, since that would measure how TCP recovers.
    bucket = f"tbf rate {rate}mbit burst {max(3200, 30 * rate)} limit 100000000"
    command = f"tc qdisc replace dev {os.environ[LINK]} root {bucket}"
    subprocess.run(command.split(), check=True)


@contextlib.contextmanager
def priority() -> Iterator[None]:
    """Give all threads of this process real-time priority over other load."""

    def schedule(policy: int, level: int) -> None:
        for thread in os.listdir("/proc/self/task"):
            with contextlib.suppress(ProcessLookupError):  # it has ended
                os.sched_setscheduler(int(thread), policy, os.sched_param(level))

    schedule(os.SCHED_RR, 1)
    try:
        yield
    finally:
        schedule(os.SCHED_OTHER, 0)


def isolated(command: list[str], delay: int = 0) -> list[str]:
    """Return the command in a namespace, whose packets wait for ``delay`` ms."""
    script = "\n".join(
        [LOOPBACK, DETOUR.format(delay=delay) * bool(delay), 'exec "$@"']
    )
    # All processes of the namespace end with the command.
    spaces = "--net", "--pid", "--kill-child", "--mount-proc"
    return ["unshare", *spaces, "sh", "-ec", script, "sh", *command]


def launched(case: dict, worker: str = "worker.py", delay: int = 0) -> Any:
    """Return what the first of four processes prints, as JSON."""
    command = [sys.executable, "-m", "dbojax", "launch", "-n", "4", "--devices", "1"]
    return printed(
        isolated([*command, str(HERE / worker), json.dumps(case)], delay), case
    )
