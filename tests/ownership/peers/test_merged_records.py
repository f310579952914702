"""The records in a request replace the snapshot of the rings at once, unless they cannot place a key."""

from dataclasses import replace

import pytest

from swimring.swim import Status
from tests.support.state.ownership_nodes import member, open_nodes

KNOWN = member("b", 1)


def serving(**fields):
    return replace(
        KNOWN,
        incarnation=1,
        metadata=KNOWN.metadata.with_serving_state(replace(KNOWN.metadata.serving_state, **fields)),
    )


@pytest.mark.parametrize(
    ("record", "is_urgent"),
    [
        (serving(stateful=True), False),
        (serving(stateful=True, overdue=True), True),
        (serving(share=4), True),
        (replace(KNOWN, generation=2), True),
        (replace(KNOWN, status=Status.LEFT), True),
        (member("c", 1), True),
    ],
)
async def test_only_the_first_state_of_a_member_waits_for_the_next_snapshot(autojump_clock, record, is_urgent):
    def learn(members):
        a.view.members = tuple({known.name: known for known in (*a.view.members, *members)}.values())

    async with open_nodes("a", "b") as (a, _):
        a.view.learn = learn
        sequence = a.rings.sequence
        assert a.ownership._context.peers.merge_records([record.to_wire()]) == {record.name}
        assert a.view.member(record.name) == record
        assert (a.rings.sequence > sequence) == is_urgent
