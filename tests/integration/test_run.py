"""``swimring run`` with real processes on the loopback interface."""

from __future__ import annotations

import signal
import socket
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any, cast

import httpx
import pytest
import trio

from examples.hello import greet
from swimring.client import connect
from swimring.security import key_id
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import EXAMPLES, HELLO, STUCK, running, started, swimring, swimring_json, three

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path


async def test_three_processes_find_each_other_with_default_settings(cluster: str) -> None:
    with trio.fail_after(HANGS):
        async with AsyncExitStack() as stack:
            for name, company in {"a": "no other node is here yet", "b": "with a", "c": "with a, b"}.items():
                arguments = ("run", "hello:app", "--cluster", cluster, "--name", name)
                node = await stack.enter_async_context(started(*arguments, cwd=EXAMPLES))
                line = await node.wait_said(f"{name} in cluster {cluster} at 127.0.0.1:")
                assert line.endswith(company)
            rows = await swimring_json("members", "--cluster", cluster)
            assert [(row["name"], row["status"]) for row in rows] == [(name, "alive") for name in "abc"]
            owner = (await swimring_json("lookup", "k1", "--cluster", cluster))["owner"]["name"]
            greet = ("call", "hello", "greet", "--key", "k1", "name=World", "--cluster", cluster)
            assert await swimring(*greet) == (0, f"hello World from {owner}\n", "")


async def test_three_processes_find_each_other_and_answer_the_command_line(cluster: str) -> None:
    answers: dict[str, object] = {}

    async def ask(name: str, command: Callable[..., Awaitable[object]], *arguments: str) -> None:
        answers[name] = await command(*arguments, *via)

    with trio.fail_after(HANGS):
        async with three(cluster) as nodes:
            via = ("--join", await nodes["b"].wait_address())
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask, "members", swimring_json, "members")
                nursery.start_soon(ask, "table", swimring, "members")
                nursery.start_soon(ask, "lookup", swimring_json, "lookup", "k1", "--replicas", "2")
                nursery.start_soon(
                    ask, "greet", swimring, "call", "hello", "greet", "--key", "k1", "name=World", "excited=true"
                )
                nursery.start_soon(
                    ask, "wrong", swimring, "call", "hello", "greet", "--key", "k1", "name=5", "excited=5"
                )
                nursery.start_soon(ask, "nobody", swimring, "call", "chat", "say")
            visits = [await swimring_json("call", "hello", "visit", "--key", "k1", *via) for _ in range(2)]
    members: Any = answers["members"]
    found: Any = answers["lookup"]
    owner = found["owner"]["name"]
    rows = [(row["name"], row["status"], row["services"]) for row in members]
    assert rows == [(name, "alive", ["hello"]) for name in "abc"]
    assert isinstance(members[1]["lag"], float)  # only the queried node is certain to have it
    _, table, _ = cast("tuple[int, str, str]", answers["table"])
    head, _a, b, _c = table.splitlines()
    assert (head.split()[-1], b.split()[-1]) == ("lag", "ms")
    assert {owner, *(replica["name"] for replica in found["replicas"])} == {"a", "b", "c"}
    assert answers["greet"] == (0, f"hello World! from {owner}\n", "")
    assert visits == [1, 2]
    for name, says in (("wrong", "excited: found int 5, allowed is bool"), ("nobody", "offered: hello")):
        status, out, err = cast("tuple[int, str, str]", answers[name])
        assert (status, out, err.count("\n")) == (1, "", 1)
        assert says in err


async def test_the_first_signal_leaves_with_status_0(cluster: str) -> None:
    with trio.fail_after(HANGS):
        async with three(cluster) as nodes:
            for name, number in (("a", signal.SIGTERM), ("b", signal.SIGINT)):
                nodes[name].signal(number)
                assert await nodes[name].wait_ended() == 0
                await nodes["c"].wait_said(f"{name} left")
                assert "Traceback" not in nodes[name].said
            async with connect(await nodes["c"].wait_address()) as mesh:
                assert [member.status.word for member in mesh.members] == ["left", "left", "alive"]


async def test_other_nodes_answer_for_the_keys_of_a_killed_process(cluster: str) -> None:
    keys = [f"k{number}" for number in range(50)]
    with trio.fail_after(HANGS):
        async with three(cluster) as nodes, connect(await nodes["a"].wait_address()) as mesh:
            before = {key: await mesh.call(greet, key, "World") for key in keys}
            nodes["c"].signal(signal.SIGKILL)
            after = {key: await mesh.call(greet, key, "World") for key in keys}
            for key in keys:
                assert after[key] == before[key] or (before[key].endswith("c") and not after[key].endswith("c"))
            await nodes["a"].wait_said("c dead")
            rows = await swimring_json("members", "--join", await nodes["a"].wait_address())
            assert [(row["name"], row["status"]) for row in rows] == [("a", "alive"), ("b", "alive"), ("c", "dead")]


@pytest.mark.parametrize(("cmd", "says"), [("shield", "shielded"), ("block", "blocked")])
async def test_the_second_signal_ends_a_node_with_a_stuck_handler(
    cluster: str, tmp_path: Path, cmd: str, says: str
) -> None:
    (tmp_path / "stuck_app.py").write_text(STUCK)
    with trio.fail_after(HANGS):
        options = ("--cluster", cluster, "--join", "127.0.0.1:1")
        async with running(f"{tmp_path / 'stuck_app.py'}:app", *options) as node, trio.open_nursery() as nursery:
            nursery.start_soon(swimring, "call", "stuck", cmd, "--join", await node.wait_address())
            await node.wait_said(says)
            node.signal(signal.SIGINT)
            if cmd == "shield":
                await node.wait_said("leaves")
            node.signal(signal.SIGTERM)  # a different signal, because two equal ones may be merged
            assert await node.wait_ended() == 130  # although the handler never ends
            assert "Traceback" not in node.said
            nursery.cancel_scope.cancel()


async def test_a_second_process_under_a_taken_name_ends(cluster: str) -> None:
    options = ("--cluster", cluster, "--name", "same", "--log-level", "error")
    with trio.fail_after(HANGS):
        async with running(HELLO, *options, "--join", "127.0.0.1:1") as first:
            async with running(HELLO, *options, "--join", await first.wait_address()) as second:
                assert await second.wait_ended() == 1
            assert first.process.returncode is None
    assert "Traceback" not in second.said
    assert second.said.splitlines()[-1].startswith("swimring: the name same is taken by a living node")


async def test_a_cluster_with_a_secret_requires_it(cluster: str, tmp_path: Path) -> None:
    secret = tmp_path / "ring.secret"
    secret.write_text(bytes(range(32)).hex())
    secret.chmod(0o600)
    options = ("--cluster", cluster, "--secret-file", str(secret))
    with trio.fail_after(HANGS):
        async with running(HELLO, *options, "--name", "a", "--join", "127.0.0.1:1") as first:
            address = await first.wait_address()
            async with running(HELLO, *options, "--name", "b", "--join", address):
                await first.wait_said("b alive")
                rows = await swimring_json("members", "--join", address, "--secret-file", str(secret))
                assert [(row["name"], row["status"]) for row in rows] == [("a", "alive"), ("b", "alive")]
                status, out, err = await swimring("members", "--join", address)
                assert (status, out) == (2, "")
                assert "give it the secret (--secret-file)" in err
                new = tmp_path / "new.secret"
                new.write_text(bytes(range(1, 33)).hex())
                new.chmod(0o600)
                status, out, err = await swimring(
                    "keys", "add", str(new), "--join", address, "--secret-file", str(secret)
                )
                assert (status, err) == (0, "")
                old_id, new_id = (key_id(bytes(range(first, first + 32))).hex() for first in (0, 1))
                assert [line.strip().split(maxsplit=1) for line in out.splitlines()[1:3]] == [
                    ["a", f"{old_id}, {new_id}"],
                    ["b", f"{old_id}, {new_id}"],
                ]
                status, out, err = await swimring("keys", "use", new_id, "--join", address, "--secret-file", str(new))
                assert status == 0, out + err
                status, out, err = await swimring(
                    "keys", "remove", new_id, "--join", address, "--secret-file", str(new)
                )
                assert status == 1
                assert out.count("use another one first") == 2
                assert "Traceback" not in err + first.said
                assert secret.read_text() not in first.said


BROKEN = """
from contextlib import asynccontextmanager
from swimring import Service

app = Service("shop")

@app.resource
@asynccontextmanager
async def database(node):
    raise BrokenPipeError("the database has hung up")
    yield
"""


async def test_an_error_of_a_resource_has_a_traceback_and_is_no_wrong_setting(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(BROKEN)
    with trio.fail_after(HANGS):
        async with running("shop.py:app", cwd=tmp_path) as node:
            assert await node.wait_ended() == 1
    assert "BrokenPipeError: the database has hung up\nwhile opening database of shop" in node.said
    assert "swimring: " not in node.said


async def test_a_unix_socket_that_cannot_be_bound_is_named(tmp_path: Path) -> None:
    path = tmp_path / "socket"
    path.touch()
    with trio.fail_after(HANGS):
        async with running(HELLO, "--unix-socket", str(path)) as node:
            assert await node.wait_ended() == 2
    assert f"swimring: unix-socket: found '{path}'; cannot bind unix:{path}: the path exists" in node.said


async def test_a_service_without_files_to_reload_survives_sighup(cluster: str) -> None:
    options = ("--listen", "127.0.0.1:0", "--cluster", cluster, "--join", "127.0.0.1:1")
    with trio.fail_after(HANGS):
        async with started("run", HELLO, *options, prefix=("setsid",)) as node:  # so it has no terminal
            await node.wait_address()
            node.signal(signal.SIGHUP)
            await node.wait_said("nothing to reload")
            node.signal(signal.SIGTERM)
            assert await node.wait_ended() == 0


async def test_sighup_reloads_a_valid_secret_file_only(cluster: str, tmp_path: Path) -> None:
    old, new = bytes(range(32)), bytes(range(1, 33))
    own, clients = tmp_path / "ring.secret", tmp_path / "client.secret"
    for file, key in ((own, old), (clients, new)):
        file.touch(mode=0o600)
        file.write_text(key.hex())
    with trio.fail_after(HANGS):
        async with running(HELLO, "--cluster", cluster, "--secret-file", str(own), "--join", "127.0.0.1:1") as node:
            address = await node.wait_address()
            own.write_text("not a key")
            node.signal(signal.SIGHUP)
            assert "stays: secret_file" in await node.wait_said("a file was not taken")
            own.write_text(f"{new.hex()}\n{old.hex()}")
            node.signal(signal.SIGHUP)
            await node.wait_said(f"{key_id(new).hex()}, {key_id(old).hex()}")
            assert await swimring_json("members", "--join", address, "--secret-file", str(clients))
            assert not [word for word in ("Traceback", old.hex(), new.hex()) if word in node.said]


async def test_sighup_replaces_the_admin_token_by_a_valid_one_only(cluster: str, tmp_path: Path) -> None:
    old, new = "old-0123456789abcdef", "new-0123456789abcdef"
    file = tmp_path / "admin.token"
    file.touch(mode=0o600)
    file.write_text(old)
    with socket.create_server(("127.0.0.1", 0)) as free:
        admin = f"127.0.0.1:{free.getsockname()[1]}"
    options = ("--listen", "127.0.0.1:0", "--cluster", cluster, "--join", "127.0.0.1:1", "--admin", admin)
    options += ("--admin-inspect", "--admin-write", "--admin-token-file", str(file))

    async def admitted(token: str) -> list[bool]:
        headers = {"Authorization": f"Bearer {token}"}
        answers = (
            await client.get("/api/inspect", headers=headers),
            await client.post("/api/orders/x", headers=headers, json={}),
        )
        return [answer.status_code != 401 for answer in answers]

    with trio.fail_after(HANGS):
        async with (
            started("run", HELLO, *options, prefix=("setsid",)) as node,  # so it has no terminal
            httpx.AsyncClient(base_url=f"http://{admin}", trust_env=False, timeout=None) as client,
        ):
            await node.wait_address()
            file.write_text("short")
            node.signal(signal.SIGHUP)
            await node.wait_said("a file was not taken")
            file.write_text(new)
            assert await admitted(old) == [True, True]
            node.signal(signal.SIGHUP)
            await node.wait_said("the admin token has changed")
            assert await admitted(old) + await admitted(new) == [False, False, True, True]
            node.signal(signal.SIGTERM)
            assert await node.wait_ended() == 0
