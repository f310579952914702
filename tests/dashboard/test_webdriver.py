"""The start of the browser that the other tests drive."""

import socket

import pytest
import trio

from tests.support.suite.hanging import HANGS
from tests.support.web import webdriver


async def test_a_driver_that_cannot_listen_says_why(monkeypatch):
    refused = pytest.RaisesExc(RuntimeError, match=r"(?s)exited with code 1:.*port not available")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        monkeypatch.setattr(webdriver, "free_port", lambda: taken.getsockname()[1])
        with trio.fail_after(HANGS), pytest.RaisesGroup(refused):
            async with webdriver.open_browser():
                pass
