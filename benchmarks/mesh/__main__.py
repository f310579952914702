"""The processor time of a typed order that passes two services, beside gRPC and FastAPI: ``nox -s bench -- mesh``.

A shop calls `orders`, which calls `pricing`, and the order comes back the same way. Each role is a process, with mutual
TLS, a check of the caller, a time limit, metrics and unsampled tracing. The systems take turns, and a ratio is the
median of the ratios of the rounds, so that other load on the machine matters little. It needs Linux.

The order has nested classes, enums and decimals, and 16 are in flight.
"""

# ruff: noqa: T201 - a program that measures time, and prints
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

from benchmarks.chaos.fleet import free_addresses
from benchmarks.rpc.installation import ROOT, last_release_in, pip_install, versions
from swimring import issue_certificate

from .orders import AT_A_TIME, CALLS, CLASSES, LINES

PEERS = ("gRPC", "FastAPI")
ACCESS = """
[identities]
shop = "spiffe://mesh/shop"
orders = "spiffe://mesh/orders"
pricing = "spiffe://mesh/pricing"

[services]
orders = { run_by = "orders", allow.shop = ["dataclasses", "models"] }
pricing = { run_by = "pricing", allow.orders = ["dataclasses", "models"] }
"""


class Mesh:
    """The three processes of one system, which import swimring from ``source``."""

    def __init__(self, stack, system, folder, source=ROOT):
        ports = {role: int(one.rpartition(":")[2]) for role, one in zip(CALLS, free_addresses(3), strict=True)}
        module = "benchmarks.mesh.with_peers" if system in PEERS else "benchmarks.mesh.with_swimring"
        self._processes = {}
        for role in CALLS:
            command = [sys.executable, "-m", module, json.dumps([system, role, folder, ports])]
            process = subprocess.Popen(command, cwd=source, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            self._processes[role] = stack.enter_context(process)
            stack.callback(process.kill)
        for role in CALLS:
            self._wait_done(role)

    def _wait_done(self, role):
        if self._processes[role].stdout.readline() != "done\n":
            sys.exit(f"{self._processes[role].args} has failed")

    def _processor_time(self):
        return sum(time.clock_gettime(~one.pid << 3 | 2) for one in self._processes.values())  # clock_getcpuclockid

    def measure(self, kind, lines):
        """Return the milliseconds of processor time for one order."""
        count = max(2, 250 // (lines + 15))
        before = self._processor_time()
        print(json.dumps([kind, lines, count]), file=self._processes["shop"].stdin, flush=True)
        self._wait_done("shop")
        return 1000 * (self._processor_time() - before) / (count * AT_A_TIME)


def write_certificates(folder):
    (folder / "access.toml").write_text(ACCESS)
    for role in CALLS:
        issue_certificate(role, access=folder / "access.toml", folder=folder)
    authority = trustme.CA()
    issued = authority.issue_cert("127.0.0.1")
    authority.cert_pem.write_to_path(folder / "peer.ca")
    issued.private_key_pem.write_to_path(folder / "peer.key")
    issued.cert_chain_pems[0].write_to_path(folder / "peer.pem")


def compare(meshes, size, count):
    rows = [(system, kind) for system in meshes for kind in ([""] if system in PEERS else CLASSES)]
    _warming_up, *rounds = (
        {(system, kind): meshes[system].measure(kind, LINES[size]) for system, kind in rows} for _ in range(1 + count)
    )
    print(f"{size:g} kB, {AT_A_TIME} at a time: processor time of one order")
    for row in rows:
        others = [other for other in rows if row[0] == "swimring" != other[0] and other[1] in ("", row[1])]
        ratios = [f"{median(one[row] / one[other] for one in rounds):5.2f} x {other[0]}" for other in others]
        print(f"  {' '.join(row):25}{median(one[row] for one in rounds):6.2f} ms", *ratios, flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--sizes", type=float, nargs="+", choices=LINES, default=list(LINES), help="in kB")
    parser.add_argument("--beside-release", action="store_true", help="measure the last release, too")
    options = parser.parse_args()
    if reason := pip_install(grpc="grpcio", aiohttp="aiohttp"):
        sys.exit(f"the peers cannot be installed: {reason}")
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        write_certificates(Path(folder))
        sources = dict.fromkeys(("swimring", *PEERS), ROOT)
        if options.beside_release:
            sources["last release"] = last_release_in(folder)
        meshes = {system: Mesh(stack, system, folder, source) for system, source in sources.items()}
        for size in options.sizes:
            compare(meshes, size, options.rounds)
    print(versions("grpcio", "protobuf", "fastapi", "pydantic", "uvicorn", "aiohttp"))


if __name__ == "__main__":
    main()
