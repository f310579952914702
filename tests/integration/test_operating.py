"""``swimring cordon``, ``drain`` and ``evict`` with real processes."""

from __future__ import annotations

import json
import os
import re
import signal
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import Service, open_node
from swimring.builtin import describe
from swimring.swim import Profile
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import in_terminal, running, started, swimring, swimring_json, three

if TYPE_CHECKING:
    from tests.support.system.processes import Running


COUNTER = "tests.support.releases.memory_counter:app"


async def takes(node: Running) -> dict[str, tuple[str, str]]:
    rows = await swimring_json("members", "--join", await node.wait_address())
    return {row["name"]: (row["status"], row["takes"]) for row in rows}


async def owners(node: Running) -> set[str]:
    """Return the owners of some keys, as one node reports them."""
    via = await node.wait_address()
    found = [await swimring_json("lookup", f"k{number}", "--join", via) for number in range(3)]
    return {one["owner"]["name"] for one in found}


async def test_a_node_is_cordoned_and_uncordoned_by_its_name(cluster: str) -> None:
    with trio.fail_after(HANGS):
        async with three(cluster) as nodes:
            via = ("--join", await nodes["a"].wait_address())
            told = await swimring("cordon", "b", *via)
            assert told == (0, "b takes no keys any more. Undo it with: swimring uncordon b\n", "")
            assert (await takes(nodes["a"]))["b"] == ("alive", "cordoned")
            assert "b" not in await owners(nodes["b"])
            assert (await swimring_json("uncordon", "b", *via))["takes"] == "all"
            assert (await takes(nodes["a"]))["b"] == ("alive", "all")
            status, out, err = await swimring("cordon", "nobody", *via)
            assert (status, out) == (2, "")
            assert f"name one that takes part in cluster {cluster}: a, b, c" in err


@pytest.mark.slow
async def test_cordon_and_uncordon_end_only_when_gossip_has_spread_their_effect(cluster: str) -> None:
    slow_gossip = replace(Profile.lan(), gossip_interval=1, probe_interval=30, probe_timeout=10)
    options = {"cluster": cluster, "listen": "127.0.0.1:0", "profile": slow_gossip}
    with trio.fail_after(HANGS):
        async with (
            open_node(Service("app"), name="a", join=["127.0.0.1:1"], **options) as a,
            open_node(Service("app"), name="b", join=[a.me.address], **options),
        ):
            await a.wait_ring("app", nodes=2)
            for command, share in [("cordon", "cordoned"), ("uncordon", "all")]:
                await swimring_json(command, "b", "--join", str(a.me.address))
                assert {member.name: describe(member)["takes"] for member in a.members}["b"] == share


async def test_a_drained_node_hands_off_its_keys_and_ends_with_status_0(cluster: str) -> None:
    with trio.fail_after(HANGS):
        async with three(cluster, COUNTER) as nodes:
            for node in nodes.values():  # a key that is written by an earlier ring reaches its replicas only later
                await node.wait_said("counter runs on 3 nodes")
            via = ("--join", await nodes["a"].wait_address())
            for number in range(4):
                assert (await swimring("call", "counter", "add", "--key", f"k{number}", *via))[0] == 0
            async with in_terminal("drain", "b", *via) as drain:
                assert await drain.wait_ended() == 0
                assert "draining b" in drain.said
                assert "4/4 keys handed over" in drain.said
                assert re.search(r"^b has left after .* s; keys with state handed over: 4$", drain.said, re.MULTILINE)
            assert await nodes["b"].wait_ended() == 0
            assert "Traceback" not in nodes["b"].said
            await nodes["a"].wait_said("b left")
            status, out, err = await swimring("drain", "c", "--json", *via)
            assert (status, err) == (0, ""), "there is no bar in a pipe"
            assert {**json.loads(out), "seconds": 0} == {"name": "c", "status": "left", "keys": 4, "seconds": 0}
            assert await nodes["c"].wait_ended() == 0
            assert await swimring("call", "counter", "read", "--key", "k3", *via) == (0, "1\n", "")


async def test_a_drain_that_loses_states_fails_unless_its_node_is_the_last(cluster: str) -> None:
    options = COUNTER, "--cluster", cluster
    with trio.fail_after(HANGS):
        async with running(*options, "--name", "a", "--join", "127.0.0.1:1") as a:
            via = ("--join", await a.wait_address())
            async with running(*options, "--name", "b", *via) as b:
                await a.wait_said("b alive")
                await swimring_json("cordon", "a", "--join", await b.wait_address())
                assert (await swimring("call", "counter", "add", "--key", "k", *via))[0] == 0
                status, out, err = await swimring("drain", "b", "--json", *via)
                assert (status, json.loads(out)["unsaved"]) == (1, 1)
                assert "1 of its states are lost" in err
                assert await b.wait_ended() == 0, "or its supervisor would start it again"
                assert "handoff.lost" in b.said
            await swimring_json("uncordon", "a", *via)
            assert (await swimring("call", "counter", "add", "--key", "k", *via))[0] == 0
            status, out, err = await swimring("drain", "a", *via)
            assert (status, out.endswith("handed over: 0\n"), "warning" in err) == (0, True, True)


async def test_a_forced_stop_logs_that_it_cuts_the_hand_off_short(cluster: str) -> None:
    options = COUNTER, "--cluster", cluster
    with trio.fail_after(HANGS):
        async with running(*options, "--name", "a", "--join", "127.0.0.1:1") as a:
            via = ("--join", await a.wait_address())
            async with running(*options, "--name", "b", *via) as b:
                await a.wait_said("runs on 2 nodes")
                assert (await swimring("call", "counter", "add", "--key", "k", *via))[0] == 0
                b.signal(signal.SIGSTOP)  # so that the hand-off lasts
                a.signal(signal.SIGTERM)
                await a.wait_said("a leaves")
                a.signal(signal.SIGINT)
                assert await a.wait_ended() == 130
                assert "handoff.cut" in a.said
                b.signal(signal.SIGCONT)


@pytest.mark.skipif(not hasattr(signal, "SIGSTOP"), reason="no SIGSTOP here")
async def test_an_evicted_frozen_process_stops_when_it_continues(cluster: str) -> None:
    with trio.fail_after(HANGS):
        async with three(cluster) as nodes:
            via = ("--join", await nodes["a"].wait_address())
            os.kill(nodes["b"].process.pid, signal.SIGSTOP)
            status, out, _err = await swimring("evict", "b", *via, "--json")
            assert status == 0
            assert (told := json.loads(out))["status"] == "dead"
            assert told["name"] == "b"
            await nodes["a"].wait_said("b dead")
            await nodes["c"].wait_said("b dead")
            os.kill(nodes["b"].process.pid, signal.SIGCONT)
            assert await nodes["b"].wait_ended() == 1
            assert "an operator has declared b dead; start it again" in nodes["b"].said
            assert "Traceback" not in nodes["b"].said
            assert (await swimring("evict", "b", *via))[0] == 0  # a roll may still wait for a dead member
            status, _out, err = await swimring("evict", "unknown", *via)
            assert (status, "name one that takes part" in err) == (2, True)


async def test_a_setting_for_all_is_set_listed_and_unset(cluster: str) -> None:
    with trio.fail_after(HANGS):
        async with three(cluster) as nodes:
            via, other = [("--join", await nodes[name].wait_address()) for name in "ac"]
            told = await swimring("config", "set", "rate/hello/*", "0", "--for", "10m", *via)
            undo = "Undo it with: swimring config unset 'rate/hello/*'"
            assert told == (0, f"rate/hello/* is 0 on all nodes for 10 min. {undo}\n", "")
            for node in nodes.values():
                await node.wait_said("rate/hello/*: set to 0 for all nodes (from a)")
            status, _, error = await swimring("call", "hello", "visit", "--key", "k1", *other)
            assert (status, "blocked" in error) == (1, True)
            [(name, found)] = (await swimring_json("config", "list", *other)).items()
            assert (name, found["value"], found["origin"], bool(found["end"])) == ("rate/hello/*", 0, "a", True)
            assert re.search(r"rate/hello/\*\W+0\W+a\W.*in 10 min", (await swimring("config", "list", *via))[1])
            status, _, error = await swimring("config", "set", "log_level", "debug", *via)
            assert (status, "use log-level, rate/SERVICE" in error) == (1, True)
            assert (await swimring_json("config", "unset", "rate/hello/*", *other))["name"] == "rate/hello/*"
            assert (await swimring("call", "hello", "visit", "--key", "k1", *via))[0] == 0
            for name, doubt in [("rate/helo", "no node offers helo"), ("rate/hello/visit", "not a command")]:
                assert doubt in (await swimring("config", "set", name, "0", *via))[1]
            assert (await swimring("config", "unset", "weight", *via))[0] == 1


async def test_drain_waits_longer_than_other_commands_and_writes_its_progress_to_a_pipe(cluster: str) -> None:
    options = {"cluster": cluster, "listen": "127.0.0.1:0"}
    with trio.fail_after(HANGS):
        async with (
            open_node(Service("app"), name="a", join=[], **options) as a,
            open_node(Service("app"), name="b", join=[a.me.address], **options) as b,
        ):
            await a.wait_ring("app", nodes=2)
            async with started("drain", "b", "--join", str(a.me.address)) as drain:
                while drain.said.count("draining b: 0 of 0 keys handed over") < 2:  # which takes 10 s
                    await drain.wait_more()
                b.hand_off.finish()
                await b.leave()
                assert await drain.wait_ended() == 0, drain.said
