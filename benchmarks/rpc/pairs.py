"""A server and a client of one peer: two processes that wait for a line, measure, and say what they found."""

from __future__ import annotations

import json
import select
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Sequence

HERE = Path(__file__).parent
PATIENCE = 120.0
"""Seconds that a process may be silent."""
CLIENT, RELEASED = "swimring, within, client", "swimring, within, released"
TITLES = {
    "swimring, within": "**swimring**",
    "swimring": "swimring, with `trio.fail_after`",
    CLIENT: "swimring, client on asyncio",
    RELEASED: "swimring 0.10",
    "tentacoli": "tentacoli",
    "casty": "casty",
    "rpyc": "rpyc",
    "http": "HTTP/1.1, uvicorn and aiohttp",
    "grpc": "grpcio, asyncio",
}


class PeerFailed(Exception):
    """A peer does not answer (any more); the text says what it did instead."""


class Pair:
    """Both processes of one peer, connected to each other; idle until `measure`.

    They import swimring from ``source``, and packages of npm from ``folder``.
    """

    def __init__(self, peer: str, source: Path, folder: Path) -> None:
        self.peer = peer
        self._processes: list[subprocess.Popen[str]] = []
        try:
            # The current directory comes first when Python looks for modules.
            self._folder = source
            address = self._start(_command(peer, folder, "serve"))["address"]
            self.can = set(self._start(_command(peer, folder, "measure", str(address)))["can"])
        except BaseException:
            self.close()
            raise

    def measure(self, what: str, **how: object) -> dict[str, float]:
        """Return what the client finds."""
        client = self._processes[-1]
        assert client.stdin is not None
        client.stdin.write(json.dumps({"measure": what, **how}) + "\n")
        client.stdin.flush()
        return self._answer(client)

    def close(self) -> None:
        """End both processes, the client first."""
        for process in reversed(self._processes):
            assert process.stdin is not None
            with suppress(BrokenPipeError):
                process.stdin.close()
            try:
                process.wait(timeout=5)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    def _start(self, command: Sequence[str]) -> dict[str, Any]:
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=self._folder)
        self._processes.append(process)
        return self._answer(process)

    def _answer(self, process: subprocess.Popen[str]) -> dict[str, Any]:
        assert process.stdout is not None
        if not select.select([process.stdout], [], [], PATIENCE)[0]:
            raise PeerFailed(f"no answer within {PATIENCE:g} s")
        line = process.stdout.readline()
        if not line:
            raise PeerFailed(f"it ended with status {process.wait()}, see above")
        answer: dict[str, Any] = json.loads(line)
        return answer


def package_of(peer: str) -> str:
    """What has to be installed for it."""
    return peer.partition(",")[0]


def _command(peer: str, folder: Path, *arguments: str) -> list[str]:
    if peer == "tentacoli":
        return ["node", str(HERE / "peers" / "tentacoli.js"), str(folder), *arguments]
    module = "with_client" if peer == CLIENT and arguments[0] == "measure" else f"with_{package_of(peer)}"
    how = ["within"] if "within" in peer else []
    return [sys.executable, "-m", f"benchmarks.rpc.peers.{module}", *arguments, *how]
