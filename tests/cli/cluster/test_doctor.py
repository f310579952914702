"""Findings of `swimring doctor`."""

from __future__ import annotations

import json

import pytest

from swimring.admin.inspection.doctor_checks import (
    clock_finding,
    mtu_findings,
    reach_findings,
    sole_relay_findings,
    storage_findings,
    udp_finding,
)
from swimring.admin.inspection.node_reports import Storage
from swimring.cli.cluster.gossip_ping import GossipPinger, PingReply
from swimring.identity import Address
from swimring.swim import Member, Metadata, Status
from tests.support.system.command_runner import Run, run

__all__ = ["run"]


@pytest.mark.parametrize(("ahead", "verdict"), [(0.0, "good"), (-4.9, "good"), (5.1, "bad"), (-3600.0, "bad")])
def test_a_clock_may_differ_by_five_seconds(ahead: float, verdict: str) -> None:
    assert clock_finding("a", ahead).verdict == verdict


def test_a_clock_that_hardly_differs_is_not_behind() -> None:
    assert clock_finding("a", -0.01).found == "+0.0 s from here"


@pytest.mark.parametrize(
    ("answered", "verdict", "means"), [(5, "good", ""), (3, "bad", "lost"), (0, "bad", "do not pass")]
)
def test_partial_and_total_loss_have_different_meanings(answered: int, verdict: str, means: str) -> None:
    finding = udp_finding("a", answered)
    assert finding.verdict == verdict
    assert means in finding.means
    assert bool(finding.do) == (verdict == "bad")


@pytest.mark.parametrize(
    ("mtu", "small", "large", "verdicts"),
    [
        (None, 5, 5, ["good"]),
        (1500, 5, 5, ["good"]),
        (576, 5, 5, ["bad"]),
        (1500, 5, 0, ["bad"]),
        (None, 5, 0, ["bad"]),
        (1500, 0, 0, []),
        (576, 0, 0, []),
    ],
)
def test_a_path_that_blocks_the_largest_datagram_is_bad(
    mtu: int | None, small: int, large: int, verdicts: list[str]
) -> None:
    assert [one.verdict for one in mtu_findings("a", mtu, small=small, large=large)] == verdicts


@pytest.mark.parametrize(
    ("mtu", "large", "verdict", "budget"),
    [(1280, 5, "good", 1232), (1420, 4, "good", 1372), (1280, 0, "bad", 1232), (None, 0, "bad", 1232)],
)
def test_a_small_mtu_comes_with_the_setting_that_fits_it(mtu, large, verdict, budget):
    [finding] = mtu_findings("a", mtu, small=5, large=large)
    assert finding.verdict == verdict
    assert f"--datagram-budget={budget} " in finding.found + finding.do
    [after] = mtu_findings("a", mtu, small=5, large=5, budget=budget)
    assert (after.verdict, after.found) == ("good", f"datagrams of {budget} bytes pass")


def test_a_responsive_member_that_another_suspects_is_a_broken_path() -> None:
    views = {"a": {"a": "alive", "b": "suspect", "gone": "dead"}, "b": {"a": "alive", "b": "alive", "gone": "dead"}}
    (finding,) = reach_findings(views)
    assert finding.subject == "a to b"
    assert "closed" in finding.means


def test_an_unanswered_relayed_ping_is_a_broken_path() -> None:
    views = {"a": {"a": "alive", "b": "alive"}, "b": {"a": "alive", "b": "alive"}}
    (finding,) = reach_findings(views, {"a": {"b", "gone"}, "b": set()})
    assert (finding.subject, finding.found) == ("a to b", "b answers no ping of a")


def test_an_invalid_host_name_is_a_finding(run: Run) -> None:
    status, out, err = run("doctor", "--join", "ä_b:1", "--json")
    assert (status, err) == (1, "")
    (found,) = json.loads(out)
    assert (found["check"], found["subject"], found["verdict"]) == ("dns", "ä_b", "bad")


@pytest.mark.anyio
async def test_a_member_with_an_invalid_host_name_counts_as_silent() -> None:
    address = Address("ä_b", 1)
    member = Member(name="b", address=address, generation=1, incarnation=0, status=Status.ALIVE, metadata=Metadata())
    assert await GossipPinger("hello", None).ping(member, address, [member]) == PingReply()


def test_the_member_is_named_for_which_the_move_into_the_storage_waits() -> None:
    same = {"kind": "sqlite", "name": "/a", "id": "a", "failure": None}
    storages = {
        "a": Storage(**same, waits_for={"c": "dead"}),
        "b": Storage(**same, waits_for={"c": "suspect", "d": "alive"}),
    }
    *_, dead, alive = storage_findings(storages, {"a": ["links"], "b": ["links"]})
    assert [(one.subject, one.verdict, "swimring evict" in one.do) for one in (dead, alive)] == [
        ("c", "bad", True), ("d", "bad", False),
    ]  # fmt: skip


def test_members_of_one_service_need_the_same_storage() -> None:
    storages = {name: Storage(kind="sqlite", name="/a", id=name) for name in "abc"}
    findings = storage_findings(storages, {"a": ["links"], "b": ["links", "chat"], "c": ["shop"]})
    assert [(one.verdict, one.found.partition(", unlike ")[2]) for one in findings] == [
        ("bad", "b"), ("bad", "a"), ("good", ""),
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("relays", "missed", "warned"),
    [
        ({"a": {}, "b": {}, "c": {}}, {}, []),
        ({"a": {"b": "c"}, "b": {"a": "c"}, "c": {}}, {}, ["a to b"]),
        ({"a": {"b": "c"}, "b": {}, "c": {}, "d": {}}, {}, []),
        ({"a": {"b": "c"}, "b": {}, "c": {}, "d": {}}, {"d": ["b"]}, ["a to b"]),
        ({"a": {"b": "c"}, "b": {}, "c": {}, "d": {"a": "c"}}, {}, ["a to b", "a to d"]),
    ],
)
def test_a_pair_that_only_one_relay_joins_gets_one_warning(relays, missed, warned):
    findings = sole_relay_findings(relays, missed)
    assert [(finding.subject, finding.verdict) for finding in findings] == [(pair, "warn") for pair in warned]
