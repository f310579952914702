"""Count the bytecodes of one call over TLS, on both sides, without an access file and with one.

    python benchmarks/access_cost.py [SOURCE ...]

Each SOURCE is a folder with another version of the package ``swimring``, which is measured without the file.
"""

# ruff: noqa: T201 - a program that prints

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import trio

import swimring
from swimring import Request, Service, TlsSettings, open_node

ACCESS = """
identities = { callee = "spiffe://bench/callee", caller = "spiffe://bench/caller" }
services.echo = { run_by = "callee", allow.caller = ["echo"] }
"""
CALLS = 30

app = Service("echo")


@app.on("echo", idempotent=True)
async def echo(request: Request, text: str) -> str:
    """Return the argument."""
    return text


async def count_bytecodes(folder: Path, *, has_file: bool) -> int:
    """Return the fewest bytecodes of a call. Timers and the order of the tasks add to some calls."""

    def tls(name: str) -> TlsSettings:
        more: Any = {"access": folder / "access.toml"} if has_file else {}
        return TlsSettings(cert=folder / f"{name}.pem", key=folder / f"{name}.key", ca=folder / "ca.pem", **more)

    counts = [0]

    def trace(frame: Any, event: str, _argument: object) -> Any:
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        counts[-1] += event == "opcode"
        return trace

    async with (
        open_node(app, listen="127.0.0.1:0", join=["127.0.0.1:1"], profile="wan", tls=tls("callee")) as callee,
        open_node(
            cluster="echo", listen="127.0.0.1:0", join=[callee.me.address], profile="wan", tls=tls("caller")
        ) as node,
    ):
        for _ in range(CALLS):
            await node.call(echo, "key", "hello")
        sys.settrace(trace)
        try:
            for _ in range(CALLS):
                await node.call(echo, "key", "hello")
                counts.append(0)
        finally:
            sys.settrace(None)
    return min(counts[1:-1])


def issue(folder: Path) -> None:
    """Write the access file and the certificates."""
    (folder / "access.toml").write_text(ACCESS)
    for name in ("callee", "caller"):
        swimring.issue_certificate(name, access=folder / "access.toml", folder=folder)


def main(sources: list[str]) -> None:
    """Print the counts."""
    with tempfile.TemporaryDirectory() as folder:
        issue(Path(folder))
        runs = [(source, source, "without") for source in sources]
        here = str(Path(swimring.__file__).parents[1])
        for title, source, file in [*runs, ("without the file", here, "without"), ("with the file", here, "with")]:
            print(f"{title}: ", end="", flush=True)
            command = [sys.executable, "-P", __file__, "--count", folder, file]
            subprocess.run(command, env={**os.environ, "PYTHONPATH": source}, check=True)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--count", folder, file]:
            print(trio.run(lambda: count_bytecodes(Path(folder), has_file=file == "with")))
        case sources:
            main(sources)
