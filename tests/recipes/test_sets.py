"""Sets and sorted sets, as their users call them: from a node, in a handler, by plain messages."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import ConfigError, InvalidRequest, LocalProtocolError
from swimring.recipes import SetFull, Sets, SortedSets
from swimring.recipes.sets import MAX_BYTES
from swimring.testing import open_sim_cluster
from tests.support.simulation.simulated_nodes import in_virtual_time, node_at, simulated

if TYPE_CHECKING:
    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Person:
    """A member."""

    name: str
    age: int = 0


tags = Sets("tags", str, replicas=1)
people = Sets("people", Person, replicas=1)
scores = SortedSets("scores", str, replicas=1)
ages = SortedSets("ages", Person, replicas=1)


@simulated
async def test_a_set_has_each_member_once(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", tags) as node:
        assert await tags.members(node, "post:7") == set()
        assert await tags.add(node, "post:7", "trio", "python", "trio") == 2
        assert await tags.add(node, "post:7", "trio", "rings") == 1
        assert await tags.members(node, "post:7") == {"trio", "python", "rings"}
        assert await tags.size(node, "post:7") == 3
        assert [await tags.contains(node, "post:7", member) for member in ("trio", "asyncio")] == [True, False]
        assert await tags.remove(node, "post:7", "trio", "trio", "asyncio") == 1
        assert await tags.members(node, "post:7") == {"python", "rings"}


@simulated
async def test_members_have_the_type_of_the_service(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", people) as node:
        await people.add(node, "team", Person("Ada", 36), Person("Grace"))
        assert await people.contains(node, "team", Person("Ada", 36))
        assert not await people.contains(node, "team", Person("Ada", 37))
        assert await people.members(node, "team") == {Person("Ada", 36), Person("Grace")}
        with pytest.raises((InvalidRequest, LocalProtocolError)):
            await people.add(node, "team", "Ada")  # type: ignore[arg-type]
        for kind in (dict, list[str]):
            with pytest.raises(ConfigError, match="a type with a hash"):
                Sets("wrong", kind, replicas=1)


@simulated
async def test_members_that_are_sets_are_found_whatever_their_order(network: SimulatedNetwork) -> None:
    teams = Sets("teams", frozenset[int], replicas=1)
    one, same = frozenset([0, 8]), frozenset([8, 0])
    assert list(one) != list(same)
    async with node_at(network, "a", teams) as node:
        assert [await teams.add(node, "x", team) for team in (one, same)] == [1, 0]
        assert await teams.contains(node, "x", same)


@simulated
async def test_a_member_without_a_hash_is_refused_when_it_is_added(network: SimulatedNetwork) -> None:
    lists = Sets("lists", tuple[list[int], int], replicas=1)
    async with node_at(network, "a", lists) as node:
        with pytest.raises(TypeError, match="unhashable"):
            await lists.add(node, "x", ([1], 2))
        assert await lists.members(node, "x") == set()


@simulated
async def test_sets_are_united_intersected_and_subtracted(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", tags) as node:
        await tags.add(node, "one", "a", "b", "c")
        await tags.add(node, "two", "b", "c", "d")
        await tags.add(node, "three", "c", "e")
        assert await tags.union(node, "one", "two", "nothing") == {"a", "b", "c", "d"}
        assert await tags.union(node) == set()
        assert await tags.intersection(node, "one", "two", "three") == {"c"}
        assert await tags.intersection(node, "one", "nothing") == set()
        assert await tags.difference(node, "one", "two", "three") == {"a"}
        assert await tags.difference(node, "one") == {"a", "b", "c"}
        assert await tags.difference(node, "one", "one") == set()


@simulated
async def test_a_set_without_members_does_not_exist(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", tags, scores) as node:
        await tags.add(node, "one", "a")
        await tags.add(node, "two", "a")
        await tags.add(node, "three")
        await scores.add(node, "four", {"a": 1})
        assert {name async for name in tags.keys(node)} == {"one", "two"}
        await tags.remove(node, "one", "a")
        assert await tags.size(node, "one") == 0
        assert await tags.delete(node, "two")
        assert not await tags.delete(node, "two")
        assert await scores.delete(node, "four")
        assert [name async for name in tags.keys(node)] == [name async for name in scores.keys(node)] == []


@simulated
async def test_a_full_set_takes_no_member_and_stays_as_it_is(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", tags, scores) as node:
        large = "x" * (MAX_BYTES // 2)
        await tags.add(node, "one", large, "small")
        too_many = {f"{number:05}" for number in range(10_000)}
        for members in ({"a" + large}, too_many, {10 * large}):  # the last one is too large for a message
            with pytest.raises(SetFull, match="one would have more than 262144 bytes"):
                await tags.add(node, "one", *members)
        assert await tags.members(node, "one") == {large, "small"}
        await tags.remove(node, "one", large)
        assert await tags.add(node, "one", "a" + large) == 1
        await scores.add(node, "one", {large: 1})
        for member in ("a" + large, 10 * large):
            with pytest.raises(SetFull):
                await scores.increment(node, "one", member)
            with pytest.raises(SetFull):
                await scores.add(node, "one", {member: 2})
        assert await scores.range(node, "one") == [(large, 1)]


@simulated
async def test_a_sorted_set_has_an_order_by_score(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", scores) as node:
        assert await scores.add(node, "game", {"ada": 30, "bob": 10, "eve": 20}) == 3
        assert await scores.add(node, "game", {"bob": 40, "joe": 5.5}) == 1
        assert await scores.range(node, "game") == [("joe", 5.5), ("eve", 20), ("ada", 30), ("bob", 40)]
        assert await scores.range(node, "game", 1, 3) == [("eve", 20), ("ada", 30)]
        assert await scores.range(node, "game", -1) == [("bob", 40)]
        assert await scores.range(node, "game", 1, 3, descending=True) == [("ada", 30), ("eve", 20)]
        assert await scores.top(node, "game", 2) == [("bob", 40), ("ada", 30)]
        assert await scores.range_by_score(node, "game", 20, 30) == [("eve", 20), ("ada", 30)]
        assert await scores.range_by_score(node, "game", 21, descending=True) == [("bob", 40), ("ada", 30)]
        assert [await scores.rank(node, "game", member) for member in ("joe", "bob", "nobody")] == [0, 3, None]
        assert await scores.rank(node, "game", "bob", descending=True) == 0
        assert [await scores.score(node, "game", member) for member in ("joe", "nobody")] == [5.5, None]
        assert await scores.remove(node, "game", "joe", "nobody") == 1
        assert await scores.size(node, "game") == 3


@simulated
async def test_a_score_is_incremented_from_0_on(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", scores) as node:
        assert [await scores.increment(node, "game", "ada", by) for by in (3, 1, -0.5)] == [3, 4, 3.5]
        assert await scores.increment(node, "game", "bob") == 1
        assert await scores.top(node, "game", 9) == [("ada", 3.5), ("bob", 1)]


@simulated
async def test_who_reached_a_score_first_is_before_the_others_in_both_directions(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", scores) as node:
        await scores.add(node, "game", {"ada": 1, "bob": 2, "eve": 2})
        await scores.increment(node, "game", "ada")
        await scores.add(node, "game", {"bob": 2})  # as before
        assert [member for member, _ in await scores.range(node, "game")] == ["bob", "eve", "ada"]
        assert [member for member, _ in await scores.top(node, "game", 3)] == ["bob", "eve", "ada"]


@simulated
async def test_a_score_that_is_no_number_and_a_negative_count_are_errors(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", scores) as node:
        await scores.add(node, "game", {"ada": math.inf})
        with pytest.raises(ValueError, match="not NaN"):
            await scores.add(node, "game", {"bob": math.nan})
        with pytest.raises(ValueError, match="not NaN"):
            await scores.increment(node, "game", "ada", math.nan)
        with pytest.raises(ValueError, match="not NaN"):
            await scores.increment(node, "game", "ada", -math.inf)
        with pytest.raises(ValueError, match="not -1"):
            await scores.top(node, "game", -1)
        assert await scores.range(node, "game") == [("ada", math.inf)]


@simulated
async def test_a_score_becomes_infinite_on_request_and_never_by_overflow(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", scores) as node:
        await scores.increment(node, "game", "ada", 1e308)
        with pytest.raises(ValueError, match="too large"):
            await scores.increment(node, "game", "ada", 1e308)
        assert await scores.score(node, "game", "ada") == 1e308
        assert await scores.increment(node, "game", "ada", math.inf) == math.inf
        assert await scores.increment(node, "game", "ada", -1) == math.inf


@in_virtual_time
async def test_members_order_and_scores_survive_a_crash_and_a_move() -> None:
    async with open_sim_cluster(seed=1) as cluster:
        await cluster.start(3, tags, ages)
        await cluster.settled()
        node = cluster.nodes[0].node
        names = [f"{number}" for number in range(20)]
        for name in names:
            await tags.add(node, name, "a", "b")
            await ages.add(node, name, {Person("Zoe"): 2, Person("Ada"): 2, Person("Bob"): 1})
        cluster.nodes[1].crash()
        await cluster.settled()
        await trio.sleep(5)  # the copies are complete again
        await cluster.start(1, tags, ages)
        await cluster.nodes[2].drain()
        for name in names:
            assert await tags.members(node, name) == {"a", "b"}
            assert await ages.top(node, name, 3) == [(Person("Zoe"), 2), (Person("Ada"), 2), (Person("Bob"), 1)]


@in_virtual_time
async def test_a_read_does_not_see_a_deletion_before_it_is_committed() -> None:
    async with open_sim_cluster(seed=1) as cluster:
        await cluster.start(3, tags)
        await cluster.settled()
        owner = cluster.owner_of("x", tags)
        await tags.add(owner.node, "x", "a")
        others = [one for one in cluster.nodes if one is not owner]
        for one in others:
            one.pause()
        with trio.move_on_after(0.1) as patience:  # no replica can record it
            await tags.delete(owner.node, "x")
        assert patience.cancelled_caught
        assert await tags.members(owner.node, "x") == {"a"}
        for one in others:
            one.resume()
        await tags.add(owner.node, "x", "b")
        assert await tags.members(owner.node, "x") == {"b"}


@simulated
async def test_plain_messages_reach_the_same_sets(network: SimulatedNetwork) -> None:
    async with node_at(network, "a", tags, scores) as node:
        assert await node.request({"ns": "tags", "cmd": "add", "key": "x", "members": ["a", "b"]}, once=True) == 2
        assert await node.request({"ns": "tags", "cmd": "members", "key": "x"}) == ["a", "b"]
        add = {"ns": "scores", "cmd": "add", "key": "x", "scores": [["a", 1], ["b", 2]]}
        assert await node.request(add, once=True) == 2
        assert await node.request({"ns": "scores", "cmd": "range", "key": "x", "descending": True}) == [
            ["b", 2],
            ["a", 1],
        ]


@simulated
async def test_a_score_is_set_only_if_it_is_greater_or_less(network):
    best = SortedSets("best", str, replicas=1)
    async with node_at(network, "a", best) as node:
        await best.add(node, 7, {"ada": 5, "bob": 5, "cy": 5})
        assert await best.add(node, 7, {"ada": 4, "bob": 6, "dan": 1}, only="greater") == 1
        assert await best.add(node, 7, {"ada": 5, "bob": 9, "dan": 0}, only="less") == 0
        assert await best.range(node, "7") == [("dan", 0), ("ada", 5), ("cy", 5), ("bob", 6)]
        with pytest.raises(InvalidRequest, match="greater"):
            await best.add(node, 7, {"ada": 9}, only="gt")


@simulated
async def test_a_range_is_removed_in_one_step(network):
    best = SortedSets("best", int, replicas=1)
    async with node_at(network, "a", best) as node:
        await best.add(node, "game", {number: number for number in range(10)})
        assert await best.remove_range(node, "game", 8, descending=True) == 2
        assert await best.remove_range(node, "game", -2, -1) == 1
        assert await best.remove_range_by_score(node, "game", 3, 5) == 3
        assert [member for member, _ in await best.range(node, "game")] == [2, 6, 7, 9]
        assert await best.remove_range_by_score(node, "game") == 4
        assert await best.remove_range(node, "nothing", 0) == 0
        assert [name async for name in best.keys(node)] == []


@simulated
async def test_a_look_up_neither_encodes_nor_decodes_the_set(network, monkeypatch):
    best = SortedSets("best", int, replicas=1)
    async with node_at(network, "a", best) as node:
        await best.add(node, "game", dict.fromkeys(range(1000), 1.5))
        await best.size(node, "game")
        monkeypatch.setattr(best.records, "load", None)
        monkeypatch.setattr(best.records, "dump", None)
        assert await best.contains(node, "game", 7)
        assert (await best.size(node, "game"), await best.score(node, "game", 7)) == (1000, 1.5)
        monkeypatch.undo()
