"""Figures of the machine: processor time and memory of processes, and traffic of this network namespace.

Each measurement runs in a network namespace of its own, if this may make one: its counters count nothing else, its
loopback interface is no one else's, and it can be cut in two.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

NAMESPACE: Final = ("unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "--")
"""The command that creates the namespaces. That of processes ends everything with the first process."""

OTHER_SIDE: Final = 65534
"""The user of the processes in the other half of a partition: routes can depend on the user."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Traffic:
    """The traffic that this network namespace has sent."""

    datagrams: int
    bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Usage:
    """The seconds of processor time and the MiB of memory that a process has used."""

    seconds: float
    mebibytes: float


def can_isolate() -> bool:
    """Return whether network namespaces can be created: this needs Linux, root and the tools."""
    if not (shutil.which("unshare") and shutil.which("ip")):
        return False
    return subprocess.run([*NAMESPACE, "true"], capture_output=True, check=False).returncode == 0


def set_up_loopback() -> None:
    """Set up a new namespace: loopback, and a route that drops packets."""
    _ip("link set lo up")
    # The local routes come first by default; what is to be cut off must be looked up before them.
    _ip("rule add pref 100 lookup local")
    _ip("rule del pref 0")


@contextmanager
def cut(mine: str, theirs: str) -> Iterator[None]:
    """Drop packets from this user to ``theirs``, and from `OTHER_SIDE` to ``mine``, within the block."""
    _ip("link add hole type ifb")
    _ip("link set hole up")
    for place in ("all", "hole"):
        Path(f"/proc/sys/net/ipv4/conf/{place}/route_localnet").write_text("1")
    _ip("route add table 55 default dev hole")
    rules = [f"uidrange {uid}-{uid} to {to} lookup 55" for uid, to in ((os.getuid(), theirs), (OTHER_SIDE, mine))]
    for rule in rules:
        _ip(f"rule add pref 50 {rule}")
    try:
        yield
    finally:
        for rule in rules:
            _ip(f"rule del pref 50 {rule}")


def traffic() -> Traffic:
    lines = Path("/proc/net/snmp").read_text().splitlines()
    names, values = [line.split() for line in lines if line.startswith("Udp:")]
    (loopback,) = (line for line in Path("/proc/net/dev").read_text().splitlines() if line.strip().startswith("lo:"))
    return Traffic(datagrams=int(values[names.index("OutDatagrams")]), bytes=int(loopback.partition(":")[2].split()[8]))


def usage(pid: int) -> Usage:
    stat = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    status = Path(f"/proc/{pid}/status").read_text().splitlines()
    (resident,) = (line.split()[1] for line in status if line.startswith("VmRSS"))
    return Usage(seconds=(int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK"), mebibytes=int(resident) / 1024)


def description() -> str:
    """Describe the machine and its load in one line."""
    models = [
        line.partition(":")[2].strip()
        for line in Path("/proc/cpuinfo").read_text().splitlines()
        if line.startswith("model name")
    ]
    load = ", ".join(f"{one:.1f}" for one in os.getloadavg())
    return f"{len(models)} x {models[0]}, Linux {os.uname().release}, load average {load}"


def _ip(command: str) -> None:
    arguments: Sequence[str] = ["ip", *command.split()]
    subprocess.run(arguments, check=True)
