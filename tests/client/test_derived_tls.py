"""Clients and the TLS that is derived from the secret, over real sockets."""

from __future__ import annotations

import sys
from contextlib import asynccontextmanager
from functools import partial

import anyio
import pytest
import trio

from swimring import Request, Service, open_node
from swimring.client import connect, connect_blocking
from swimring.errors import CallError, ConfigError, MissingExtra, NotJoined
from swimring.identity import Address
from swimring.mux import TLS_MARK
from swimring.net import SocketNetwork
from tests.support.system.relay import CALLS, TLS, open_relay

pytestmark = pytest.mark.slow

KEY, OTHER = bytes(range(32)), bytes([3]) * 32
vault = Service("vault")


@vault.on("swap")
async def swap(request: Request, value: str) -> str:
    return value.upper()


@asynccontextmanager
async def relayed_node(**settings):
    async with (
        open_node(vault, listen="127.0.0.1:0", join=["127.0.0.1:1"], secret=KEY, **settings) as node,
        open_relay(SocketNetwork(), Address("127.0.0.1", 0), node.me.address) as relay,
    ):
        yield relay


async def use(address, value="the balance", **options):
    async with connect(address, **{"secret": KEY, **options}) as mesh:
        assert await mesh.call(swap, "account-7", value) == value.upper()


def use_blocking(address, value):
    with connect_blocking(address, secret=KEY) as mesh:
        assert mesh.call(swap, "account-7", value) == value.upper()


def warnings(caplog):
    events = [record.event for record in caplog.records if record.levelname == "WARNING"]
    return [event for event in events if event not in {"node.alone", "loop.blocked"}]  # a busy machine causes the last


@pytest.mark.slow
@pytest.mark.parametrize(
    "client", [partial(anyio.run, use, backend="asyncio"), partial(anyio.run, use, backend="trio"), use_blocking],
    ids=["asyncio", "trio", "blocking"],
)  # fmt: skip
async def test_a_relay_between_client_and_node_sees_neither_key_nor_value(client, caplog):
    async with relayed_node() as relay:
        await trio.to_thread.run_sync(client, relay.address, "the balance" * 50_000)
    assert relay.beginnings == [TLS]
    assert len(relay.passed) > 1_100_000
    assert not any(text in relay.passed for text in (b"account-7", b"the balance", b"THE BALANCE"))
    assert warnings(caplog) == []


async def test_a_call_whose_reply_was_damaged_names_that_cause():
    async with relayed_node() as relay, connect(relay.address, secret=KEY) as mesh:
        await mesh.call(swap, "account-7", "whole")
        relay.damages_replies = True
        with pytest.raises(CallError, match=r"TLS failed.*damaged on the way"):
            await mesh.call(swap, "account-7", "damaged")


async def test_a_downgrade_that_a_relay_forces_is_refused():
    async with relayed_node() as relay:
        relay.breaks_tls = True
        with pytest.raises(NotJoined, match="no TLS from the secret"):
            await use(relay.address)
        assert relay.beginnings == [TLS, CALLS, TLS]
        relay.change_hello = lambda hello: hello.replace(TLS_MARK, bytes(8))
        with pytest.raises(ConfigError, match="does not prove"):
            await use(relay.address)
    assert b"vault" not in relay.passed


async def test_a_node_without_tls_is_used_in_plain_text_unless_the_client_requires_encryption():
    async with relayed_node(encrypt="off") as relay:
        with pytest.raises(NotJoined, match="no TLS from the secret"):
            await use(relay.address, encrypt="require")
        await use(relay.address)
    assert relay.beginnings == [TLS, TLS, CALLS]
    assert b"the balance" in relay.passed


async def test_a_client_without_the_extra_sends_plain_text_only_on_request(monkeypatch, caplog):
    async with relayed_node() as relay, relayed_node(encrypt="require") as strict:
        monkeypatch.setitem(sys.modules, "cryptography", None)
        for encrypt in "auto", "require":
            with pytest.raises(MissingExtra, match=r"swimring\[seal\].*--encrypt off"):
                await use(relay.address, encrypt=encrypt)
        await use(relay.address, encrypt="off")
        with pytest.raises(NotJoined, match="encryption is required"):
            await use(strict.address, encrypt="off")
        monkeypatch.undo()
    assert relay.beginnings == [CALLS]
    assert warnings(caplog).count("connection.unencrypted") == 1


@pytest.mark.parametrize("encrypt", ["auto", "require"])
async def test_another_secret_is_a_config_error(encrypt):
    async with relayed_node() as relay:
        with pytest.raises(ConfigError, match="has another secret"):
            await use(relay.address, secret=OTHER, encrypt=encrypt)


async def test_a_unix_socket_stays_plain_also_where_encryption_is_required(tmp_path_factory, caplog):
    path = tmp_path_factory.mktemp("s") / "s"
    async with relayed_node(encrypt="require", unix_socket=path):
        await use(f"unix:{path}", encrypt="require")
    assert warnings(caplog) == []
