"""The loopback ports at which nodes and clients without settings find each other.

A run of pytest has ports of its own, which the processes that it starts inherit. Otherwise a test's node would join the
service that runs in another terminal, and its calls would pass the test's mocks. The ports have to differ, since that
service searches, too.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

LOOPBACK_PORTS: Final = range(7979, 7999)
_OF_TESTS: Final = range(12_000, 26_000, len(LOOPBACK_PORTS))
"""The first ports of test runs. Systems give out no port of this range for port 0."""
_VARIABLE: Final = "_SWIMRING_FIRST_PORT"


def loopback_ports() -> range:
    """Return the ports of this process."""
    first = int(os.environ.get(_VARIABLE, LOOPBACK_PORTS[0]))
    return range(first, first + len(LOOPBACK_PORTS))


def first_port_of_tests() -> int:
    """Return the first port for a test run in this process. The workers of pytest-xdist get different ones."""
    return _OF_TESTS[os.getpid() % len(_OF_TESTS)]


@contextmanager
def ports_from(first: int) -> Iterator[None]:
    """Let the ports begin at ``first`` within the block, also for the processes that it starts."""
    before = loopback_ports()[0]
    os.environ[_VARIABLE] = str(first)
    try:
        yield
    finally:
        os.environ[_VARIABLE] = str(before)
