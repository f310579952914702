"""What differs on macOS and Windows, tried on this system with the names taken away that those lack."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from typing import TYPE_CHECKING

import anyio
import pytest
import trio

from swimring import Address
from swimring.cli.cluster.gossip_ping import _path_mtu
from swimring.net import SocketNetwork
from swimring.testing.pytest_plugin.pytest_workers import free_processors

if TYPE_CHECKING:
    from pathlib import Path

AS_ON_WINDOWS = """
import asyncio, os, shutil, signal, socket, ssl, sys, time
import anyio._backends._asyncio

asyncio.new_event_loop().close()  # asyncio has to choose its event loop before the platform is faked
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "termios", "tty"]))
for module, names in {
    os: "fork register_at_fork getuid geteuid killpg sched_getaffinity sysconf waitid O_CLOEXEC O_NOCTTY",
    signal: "SIGHUP SIGKILL SIGSTOP SIGCONT SIGCHLD SIGUSR1 SIGUSR2 pthread_sigmask",
    time: "clock_gettime CLOCK_BOOTTIME CLOCK_MONOTONIC",
}.items():
    for name in names.split():
        vars(module).pop(name, None)
sys.platform = "win32"

from swimring import NotJoined
from swimring.client import connect
from swimring.security import read_secret_file

async def main():
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{silent.getsockname()[1]}"
    try:
        async with connect(address, secret=read_secret_file(sys.argv[1])):
            pass
    except NotJoined:
        print("dialled")

asyncio.run(main())
"""


@pytest.mark.slow
def test_on_windows_a_client_takes_a_secret_file_whose_mode_means_nothing(tmp_path: Path) -> None:
    secret = tmp_path / "ring.secret"
    secret.write_text("ab" * 32)
    secret.chmod(0o666)
    done = subprocess.run([sys.executable, "-c", AS_ON_WINDOWS, secret], capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == ("dialled\n", "")


def test_without_an_affinity_a_sweep_of_seeds_uses_all_processors(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "sched_getaffinity", raising=False)
    monkeypatch.delenv("PYTEST_XDIST_WORKER_COUNT", raising=False)
    assert free_processors() == os.cpu_count()


async def test_only_linux_is_asked_for_the_mtu_of_a_path(monkeypatch: pytest.MonkeyPatch) -> None:
    async with await anyio.create_connected_udp_socket("127.0.0.1", 9) as udp:  # nothing is sent
        assert (_path_mtu(udp) is not None) == (sys.platform == "linux")
        monkeypatch.setattr(sys, "platform", "darwin")
        assert _path_mtu(udp) is None


async def test_on_macos_a_reserved_port_has_no_stream_socket_until_it_listens(monkeypatch: pytest.MonkeyPatch) -> None:
    """A connection to such a socket would get no answer there, where Linux refuses it."""
    monkeypatch.setattr(sys, "platform", "darwin")
    network = SocketNetwork()
    binding = await network.reserve(Address("127.0.0.1", 0))
    try:
        with socket.socket() as other:
            other.bind(("127.0.0.1", binding.address.port))
        with pytest.raises(OSError, match="cannot bind"):
            await network.reserve(binding.address)
        binding.listener.listen()
        async with await network.connect(binding.address):
            accepted, _ = await binding.listener.accept()
            await trio.aclose_forcefully(accepted)
    finally:
        binding.close()
