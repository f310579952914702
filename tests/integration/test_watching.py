"""``swimring members --watch``, ``tail``, ``ring`` and ``top``."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import Blocked
from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import HELLO, in_terminal, running, started, swimring, swimring_json

if TYPE_CHECKING:
    from tests.support.system.processes import Running


def lines_of(command: Running) -> list[dict[str, object]]:
    return [json.loads(line) for line in command.said.rpartition("\n")[0].splitlines()]


async def test_members_watch_follows_changes_until_ctrl_c(cluster: str) -> None:
    with trio.fail_after(HANGS):
        async with running(HELLO, "--cluster", cluster, "--name", "a", "--join", "127.0.0.1:1") as first:
            via = await first.wait_address()
            async with in_terminal("members", "--watch", "--join", via) as watching:
                await watching.wait_said(f"cluster {cluster}")
                await watching.wait_said("alive")
                async with running(HELLO, "--cluster", cluster, "--name", "bb", "--join", via) as second:
                    await watching.wait_said("bb")
                    await second.wait_address()
                    assert (await swimring("cordon", "bb", "--join", via))[0] == 0
                    await watching.wait_said("cordoned")
                await watching.wait_said("dead")
                await watching.press("\x03")
                assert await watching.wait_ended() == 130
                assert "Traceback" not in watching.said
                assert watching.raw.rstrip().endswith("\x1b[?25h")  # the cursor is back


async def test_tail_and_members_print_a_json_line_for_each_change(cluster: str) -> None:
    with trio.fail_after(HANGS):
        async with running(HELLO, "--cluster", cluster, "--name", "a", "--join", "127.0.0.1:1") as first:
            via = await first.wait_address()
            async with (
                started("tail", "--json", "--join", via) as tail,
                started("members", "--watch", "--json", "--join", via) as members,
                started("tail", "--join", via) as people,
            ):
                await members.wait_said("alive")
                await people.wait_said(f"cluster {cluster} with a")
                while not tail.said:  # with --json, only a change shows that it has connected
                    for command in ("cordon", "uncordon"):
                        assert (await swimring(command, "a", "--join", via))[0] == 0
                async with running(HELLO, "--cluster", cluster, "--name", "b", "--join", via) as second:
                    await second.wait_address()
                    await tail.wait_said('"event": "join"')
                    await people.wait_said("join      b is here")
                    assert (await swimring("drain", "b", "--join", via))[0] == 0
                    await tail.wait_said('"event": "left"')
                told = [one for one in lines_of(tail) if "cordon" not in str(one["event"])]
                assert {one["member"] for one in told} == {"b"}
                # A node without state drains and leaves at once, so the client may see only the second change.
                assert {"join", "left"} <= {str(one["event"]) for one in told} <= {"join", "drain", "left"}
                assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}\+00:00", str(told[0]["ts"]))
                await members.wait_said('"left"')


async def test_ring_and_top_show_what_a_node_does(cluster: str) -> None:
    with trio.fail_after(HANGS):
        async with running(
            HELLO, "--cluster", cluster, "--name", "a", "--join", "127.0.0.1:1", "--admin", "127.0.0.1:0"
        ) as a:
            via = ("--join", await a.wait_address())
            ring = await swimring_json("ring", *via)
            assert (ring["service"], [node["share"] for node in ring["nodes"]]) == ("hello", [1.0])
            status, out, _ = await swimring("ring", *via)
            assert (status, out.splitlines()[-1]) == (0, "A" * 78)
            status, _, error = await swimring("ring", "helo", *via)
            assert (status, error.startswith("swimring: no member offers service 'helo'; offered: hello")) == (1, True)
            for number in range(3):
                assert (await swimring("call", "hello", "greet", "name=x", "--key", f"k{number}", *via))[0] == 0
            (row,) = (await swimring_json("top", "--once", *via))["handlers"]
            assert (row["ns"], row["cmd"], row["handled"], row["failed"]) == ("hello", "greet", 3, 0)
            assert 0 < row["p50"] <= row["p99"]
            assert await swimring("top", "--sort", "colour", *via) == (
                2, "", "swimring: sort: found 'colour'; use one of: rate, p99, errors\n"
            )  # fmt: skip
            async with in_terminal("top", "--every", "0.05", *via) as top:
                await top.wait_said("hello.greet")
                await top.press("\x03")
                assert await top.wait_ended() == 130
                assert "Traceback" not in top.said


async def test_top_shows_why_calls_are_refused(cluster: str) -> None:
    with trio.fail_after(HANGS):
        async with running(
            "tests.support.monitoring.dashboard_service:app",
            "--cluster",
            cluster,
            "--name",
            "a",
            "--join",
            "127.0.0.1:1",
            "--admin",
            "127.0.0.1:0",
        ) as a:
            address = await a.wait_address()
            async with connect(address, name="web") as mesh:
                with pytest.raises(Blocked):
                    await mesh.request({"ns": "shop", "cmd": "closed"})
            _, out, _ = await swimring("top", "--once", "--join", address)
            assert re.search(r"shop +1 +refused +blocked +caller web-\w+ +a", out)


async def test_top_shows_the_keys_with_state_and_the_memory_of_the_fullest_node(cluster: str) -> None:
    options = ("--cluster", cluster, "--name", "a", "--join", "127.0.0.1:1", "--state-memory", "20000")
    with trio.fail_after(HANGS):
        async with running("tests.support.releases.memory_counter:app", *options) as a:
            via = ("--join", await a.wait_address())
            assert (await swimring("call", "counter", "add", "--key", "k1", *via))[0] == 0
            state = (await swimring_json("top", "--once", *via))["state"]["a"]
            assert (state["open"], state["copies"], state["memory"][0]["bound"]) == (1, 1, 20000)
            _, out, _ = await swimring("top", "--once", *via)
            assert out.splitlines()[-2].split() == ["counter", "1", "copies"]
            assert out.endswith("1 copies, 2% of the state memory of a\n")
            keys = await swimring_json("top", "--keys", *via)
            assert [(row["key"], row["owner"]) for row in keys["busiest"] + keys["largest"]] == [("k1", "a")] * 2
            async with in_terminal("top", "--every", "0.05", *via) as top:
                await top.wait_said("1 copies, 2% of the state memory of a")
                await top.press("\x03")
                await top.wait_ended()
