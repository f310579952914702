"""Ports for programs that have to be told their port before they start.

A test must not bind port 0, close the socket and pass its port on. The system may give that port to the next socket,
and it says nothing of the other protocol: a port that is free for UDP may be the end of a TCP connection, which stays
taken for a minute after the connection has ended.
"""

import itertools
import os
import socket
from contextlib import ExitStack, suppress

_FIRST = 12_000 + 200 * (int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % 100)
_PORTS = range(_FIRST, _FIRST + 200, 2)
"""They lie below the ports that the system gives out. Each worker of pytest has its own: they may share a network."""
_in_turn = itertools.cycle(_PORTS)


def free_port():
    """Return a port of the loopback that is free for TCP and UDP. The port after it is free too."""
    for port in itertools.islice(_in_turn, len(_PORTS)):
        with suppress(OSError), ExitStack() as probes:
            for address in ("127.0.0.1", port), ("127.0.0.1", port + 1):
                probes.enter_context(socket.create_server(address))
                probes.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(address)
            return port
    raise AssertionError(f"no port of {_PORTS} is free")
