"""Member lists and changes between them, drawing of rings, and status after a drain."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from swimring.builtin import describe
from swimring.cli.cluster.members import member_rows
from swimring.cli.cluster.operate import departed_status
from swimring.cli.cluster.ring import circle_strip, describe_ring, share_rows
from swimring.cli.cluster.tail import diff_members
from swimring.errors import CallError
from swimring.identity import Address, Generation, Incarnation
from swimring.ring import HashRing, ring_seed
from swimring.swim import UNWELL_TAG, Member, Metadata, Phase, ServingState, Status


def member(name: str = "a", *, generation: int = 1, status: Status = Status.ALIVE, weight: int = 1) -> Member:
    return Member(
        name=name,
        address=Address("127.0.0.1", 1),
        generation=Generation(generation),
        incarnation=Incarnation(1),
        status=status,
        metadata=Metadata(weight=weight),
    )


@pytest.mark.parametrize(
    ("before", "after", "kinds"),
    [
        ([], [member()], ["join"]),
        ([member()], [member()], []),
        ([member()], [member(status=Status.SUSPECT)], ["suspect"]),
        ([member(status=Status.SUSPECT)], [member()], ["refute"]),
        ([member()], [member(status=Status.DEAD)], ["dead"]),
        ([member(status=Status.DEAD)], [member(generation=2)], ["join"]),
        ([member()], [member(generation=2)], ["restart"]),
        ([member()], [member(status=Status.LEFT)], ["left"]),
        ([member(status=Status.DEAD)], [], ["forgotten"]),
        ([member()], [member(weight=3)], ["update"]),
        ([member()], [member("b"), member()], ["join"]),
    ],
)
def test_changes_between_two_member_lists_are_events(
    before: list[Member], after: list[Member], kinds: list[str]
) -> None:
    assert [one.kind for one in diff_members(before, after)] == kinds


def test_cordon_drain_and_uncordon_are_changes() -> None:
    serving = member()
    cordoned = replace(serving, metadata=serving.metadata.with_serving_state(ServingState(phase=Phase.CORDONED)))
    draining = replace(serving, metadata=serving.metadata.with_serving_state(ServingState(phase=Phase.DRAINING)))
    in_part = replace(serving, metadata=serving.metadata.with_serving_state(ServingState(share=4)))
    views = [[serving], [cordoned], [serving], [in_part], [serving], [draining]]
    told = [one.kind for before, after in itertools.pairwise(views) for one in diff_members(before, after)]
    assert told == ["cordon", "uncordon", "share", "share", "drain"]


def test_a_withdrawn_service_is_one_change_and_its_return_another() -> None:
    offering, unwell, withdrawn, removed = (
        replace(member(), metadata=Metadata(services=services, tags=tags))
        for services, tags in (
            (("kv", "shop"), {}),
            (("kv", "shop"), {UNWELL_TAG: "shop"}),
            (("kv",), {UNWELL_TAG: "shop"}),
            (("kv",), {}),
        )
    )
    views = [offering, unwell, withdrawn, offering, removed]
    told = [one.text for before, after in itertools.pairwise(views) for one in diff_members([before], [after])]
    assert told == ["a has withdrawn shop: its health check fails", "a offers shop again", "a has services ['kv'] now"]
    assert member_rows([describe(withdrawn)])[0][3] == "kv, shop (withdrawn)"


def test_the_drawn_strip_has_the_shares_of_the_ring() -> None:
    ring = HashRing.build({"a": 1, "b": 3}, seed=ring_seed("x"))
    told = describe_ring(ring, service="s")
    assert sum(node["share"] for node in told["nodes"]) == pytest.approx(1)
    assert {owner for _, _, owner in told["arcs"]} == {"a", "b"}
    drawn = circle_strip(ring, width=10_000)
    assert set(drawn) == {"A", "B"}
    assert drawn.count("B") / len(drawn) == pytest.approx(ring.share()["b"], abs=0.02)
    rows = share_rows(ring)
    assert [row[1] for row in rows] == ["a", "b"]
    assert len(rows[1][-1]) == 30 > len(rows[0][-1])
    assert circle_strip(HashRing.build({}, seed=ring_seed("x")), width=3) == "   "


def test_the_table_of_members_says_which_keys_a_member_takes_only_while_it_takes_part() -> None:
    members = [member(status=status) for status in Status]
    rows = {row[2]: row[5] for row in member_rows([describe(one) for one in members])}
    assert rows == {"alive": "all", "suspect": "all", "dead": "-", "left": "-"}


@pytest.mark.parametrize(
    ("gone", "done"), [(member(status=Status.LEFT), False), (None, False), (member(status=Status.DEAD), True)]
)
def test_a_member_has_left_if_it_or_the_others_report_it(gone: Member | None, done: bool) -> None:
    assert departed_status("a", gone, done=done) == "left"


def test_a_member_that_dies_while_it_drains_has_not_left() -> None:
    with pytest.raises(CallError, match="a died while it drained"):
        departed_status("a", member(status=Status.DEAD), done=False)
