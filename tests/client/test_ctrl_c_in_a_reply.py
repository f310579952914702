"""A Ctrl-C that arrives while a client on Trio reads a value is raised, and no fault of the peer."""

import signal
from decimal import Decimal

import pytest
import trio

import swimring.client.on_trio  # noqa: F401 - it protects `unpack`
from swimring.codec import pack, packing, unpack


def test_a_ctrl_c_in_the_hook_of_the_reader_ends_the_program(monkeypatch):
    monkeypatch.setattr(packing, "_read_scalar", lambda *_: signal.raise_signal(signal.SIGINT))

    async def read():
        unpack(pack([Decimal(1)]))
        await trio.lowlevel.checkpoint()

    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # Trio replaces no other handler
    try:
        with pytest.raises(KeyboardInterrupt):
            trio.run(read)
    finally:
        signal.signal(signal.SIGINT, before)
