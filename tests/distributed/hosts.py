"""Processes of one host in a network namespace, whose only link they share.

This needs Linux, the right to make namespaces, and `ip` (Debian's iproute2).
"""

import os
import shutil
import subprocess
from pathlib import Path

LINK = "DBOJAX_TEST_LINK"  # names the interface, and is set only in a namespace
# Each packet has its own headers, as on Ethernet.
LOOPBACK = f"ip link set lo up mtu 1500 gso_max_segs 1; export {LINK}=lo"


def can_isolate() -> bool:
    """Return whether this user may have a network namespace."""
    has_tools = all(map(shutil.which, ("unshare", "ip")))
    return has_tools and not subprocess.call(
        isolated(["true"]), stderr=subprocess.DEVNULL
    )


def loopback() -> int:
    """Return the bytes that the kernel has sent over the link of this namespace."""
    lines = Path("/proc/net/dev").read_text("ascii").splitlines()[2:]
    counters = dict(line.strip().split(":") for line in lines)
    return int(counters[os.environ[LINK]].split()[8])


def isolated(command: list[str]) -> list[str]:
    """Return the command in a namespace, all of whose processes end with it."""
    spaces = "--net", "--pid", "--kill-child", "--mount-proc"
    return ["unshare", *spaces, "sh", "-ec", f'{LOOPBACK}; exec "$@"', "sh", *command]
