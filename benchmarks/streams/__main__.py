"""The cost of streams and large messages beside raw Trio and release 0.10: `nox -s bench -- streams`.

Each system is a caller, a server and a relay, as processes on loopback. A figure is the processor time of all three
for one piece, as a ratio to raw Trio: the median of the ratios of the rounds, in which the systems take turns. For
"call beside an upload" it is the median wait of a call instead. It needs Linux.

The raw socket has no frames, credit or checks. A stream is cheapest while no other call begins on its connection.
"""

# ruff: noqa: T201 - a program that measures time and prints
from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import trustme

from benchmarks.rpc.installation import ROOT, last_release_in, versions

from .cases import CASES, HOST


class System:
    """The three processes of one system, which import swimring from ``source``."""

    def __init__(self, module: str, source: Path, settings: dict[str, object], stack: ExitStack) -> None:
        self._processes = []
        ports = {}
        for role in ("server", "relay", "caller"):
            setup = json.dumps({**settings, "role": role, "ports": ports})
            command = [sys.executable, "-m", f"benchmarks.streams.{module}", setup]
            process = subprocess.Popen(command, cwd=source, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            self._processes.append(process)
            ports[role] = json.loads(process.stdout.readline())

    def measure(self, name: str) -> float:
        """Run one round of a case, and return the seconds for one piece."""
        caller = self._processes[-1]
        before = self._processor_time()
        print(name, file=caller.stdin, flush=True)
        wait = json.loads(caller.stdout.readline())
        if wait is not None:
            return wait
        return (self._processor_time() - before) / CASES[name].count

    def _processor_time(self) -> float:
        clocks = [~process.pid << 3 | 2 for process in self._processes]  # as clock_getcpuclockid(3) makes them
        return sum(map(time.clock_gettime, clocks))


def write_certificates(folder: str) -> str:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(Path(folder, "authority.pem"))
    authority.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(Path(folder, "server.pem"))
    return folder


def main() -> None:
    parser = argparse.ArgumentParser(prog="nox -s bench -- streams", description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES, metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--caller", choices=["node", "asyncio", "trio"], default="node", help="a node, or a client")
    parser.add_argument("--tls", action="store_true", help="swimring with a secret, beside trio.SSLStream")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--beside", type=Path, help="a checkout to use in the place of 0.10, with these benchmarks")
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        settings = {"caller": asked.caller, "tls": asked.tls and write_certificates(folder)}
        systems = [
            System("with_trio", ROOT, settings, stack),
            System("with_swimring", asked.beside or last_release_in(folder), settings, stack),
            System("with_swimring", ROOT, settings, stack),
        ]
        print(f"medians of {asked.rounds} rounds; {versions()}\n")
        print("| | raw Trio, µs a piece | 0.10 | **swimring** |\n|---|---:|---:|---:|")
        for name in [name for name in CASES if name in asked.cases]:
            _warm_up, *rounds = [[system.measure(name) for system in systems] for _ in range(1 + asked.rounds)]
            baseline = median(raw for raw, _, _ in rounds)
            released = median(old / raw for raw, old, _ in rounds)
            today = median(new / raw for raw, _, new in rounds)
            print(f"| {name} | {baseline * 1e6:,.0f} | {released:.2f} | {today:.2f} |", flush=True)


if __name__ == "__main__":
    main()
