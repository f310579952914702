"""Names of log events."""

from __future__ import annotations

import ast
import logging
import re
import runpy
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import trio

from swimring import Node
from tests.support.simulation.simulated_nodes import Shop, key_of, nodes_at, simulated

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from swimring.testing import SimulatedNetwork

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
SPOKEN = {"info", "warning", "error", "exception", "critical", "log"}
STATUSES = {"alive", "suspect", "dead", "left"}


def sources() -> Iterator[Path]:
    return (ROOT / "swimring").rglob("*.py")


def lines() -> Iterator[tuple[str, ast.Call]]:
    """Yield every log call of the package and its place."""
    for path in sources():
        if "testing" in path.parts:
            continue
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Call(func=ast.Attribute(value=ast.Name(id="_log" | "_refusals"), attr=attr)) if attr in SPOKEN:
                    yield f"{path.relative_to(ROOT)}:{node.lineno}", node
                case _:
                    pass


def test_every_log_line_from_info_on_has_an_event() -> None:
    without = [where for where, call in lines() if "extra" not in {keyword.arg for keyword in call.keywords}]
    assert without == []


def test_the_manual_lists_the_existing_events_and_explains_no_others() -> None:
    listed = set(runpy.run_path(str(ROOT / "docs" / "generated_tables.py"))["log_events"]())
    assert {"node.joined", "handoff.lost", *(f"member.{status}" for status in STATUSES)} <= listed
    section = (ROOT / "docs" / "reference" / "monitoring.md").read_text().partition("## Log events")[2]
    explained = set(re.findall(r"`([a-z_]+\.[a-z_]+)`", section))
    assert len(explained) >= 40
    assert explained - listed == set()


def events(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [getattr(record, "event", "") for record in caplog.records if record.name.startswith("swimring")]


@simulated
async def test_log_events_have_stable_names_and_no_keys_or_arguments(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop()
    service = shop.service

    with caplog.at_level(logging.INFO, "swimring"):
        async with nodes_at(network, "ab", service) as (a, _b):

            async def nap() -> None:
                with trio.move_on_after(1):
                    await a.call(shop.nap, key_of(a, "b"), 1_234.5)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(nap)
                await shop.opened.wait()
                with network.partition("a", "b"):
                    await trio.sleep(120)
        told = events(caplog)
    assert "" not in told
    expected = {
        "node.exposed", "node.alone", "node.joined", "member.alive", "member.suspect", "member.dead", "ring.changed",
        "request.orphaned",
    }  # fmt: skip
    assert expected <= set(told)
    assert "1234.5" not in caplog.text
    dead = {record.__dict__["peer"] for record in caplog.records if getattr(record, "event", "") == "member.dead"}
    assert dead == {"a", "b"}
    lines = [record.getMessage() for record in caplog.records if getattr(record, "event", "").startswith("member.")]
    assert not [line for line in lines if "incarnation" in line or "generation" in line]


@simulated
async def test_a_drain_writes_one_log_line(network: SimulatedNetwork, caplog: pytest.LogCaptureFixture) -> None:
    async with nodes_at(network, "ab", Shop().service) as (a, b):
        with caplog.at_level(logging.INFO, "swimring.node"):
            async with a.own(key_of(a, "a"), int, replicas=1) as own:
                await own.checkpoint(7)
                await trio.sleep(1)
            await a.drain()
            await trio.sleep(5)
        assert b.owns("k")
    assert events(caplog).count("handoff.done") == 1


@pytest.mark.parametrize(("hosts", "refuse_keys"), [("a", Node.drain), ("ab", Node.drain), ("ab", Node.cordon)])
@simulated
async def test_states_without_a_new_owner_are_a_warning_that_names_the_cure(
    network: SimulatedNetwork,
    caplog: pytest.LogCaptureFixture,
    hosts: str,
    refuse_keys: Callable[[Node], Awaitable[None]],
) -> None:
    async with nodes_at(network, hosts, Shop().service) as (a, *others):
        for other in others:
            await refuse_keys(other)
        await a.wait_ring("shop", nodes=1)
        with caplog.at_level(logging.INFO, "swimring.node"):
            async with a.own("k", int) as own:
                await own.checkpoint(7)
            await a.drain()
    assert (a.hand_off.now.total, a.hand_off.now.left) == (1, 1)
    found = [(record.event, record.levelname) for record in caplog.records if hasattr(record, "event")]
    lost = [("handoff.lost", "ERROR")] if refuse_keys is Node.cordon else []
    assert [each for each in found if each[0].startswith("handoff")] == [*lost, ("handoff.untaken", "WARNING")]
    assert "durable=True" in caplog.text


@simulated
async def test_a_member_that_takes_its_keys_in_steps_joins_in_the_log_once(
    network: SimulatedNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO, "swimring"):
        async with nodes_at(network, "ab", Shop().service, gradual=True):
            await trio.sleep(30)
            said = [record.getMessage() for record in caplog.records]
    assert sorted(line for line in said if line.endswith(" alive")) == ["a alive"] * 2 + ["b alive"] * 2
    assert "shop runs on 0 nodes" not in said
    assert "shop runs on 2 nodes, with new shares" in said
