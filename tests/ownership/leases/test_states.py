"""The life cycle of a lease: every event that the table does not list is an error."""

from __future__ import annotations

import itertools

import pytest

from swimring.errors import LocalProtocolError
from swimring.ownership.leases.states import FENCED, HOLDING, NEXT, LeaseEvent, State, next_state


@pytest.mark.parametrize(("state", "event"), list(itertools.product(State, LeaseEvent)))
def test_a_lease_follows_the_table_and_refuses_everything_else(state: State, event: LeaseEvent) -> None:
    if (state, event) in NEXT:
        assert next_state(state, event) is NEXT[state, event]
    else:
        with pytest.raises(LocalProtocolError, match=state.name.lower()):
            next_state(state, event)


def test_a_lease_is_opened_only_by_a_claim_or_by_the_confirmation_after_a_pause() -> None:
    assert [before for before, following in NEXT.items() if following is State.OPEN] == [
        (State.CLAIMING, LeaseEvent.ACQUIRED),
        (State.UNCONFIRMED, LeaseEvent.CONFIRMED),
    ]


def test_a_closed_lease_stays_closed() -> None:
    assert not [before for before, _ in NEXT if before is State.CLOSED]


def test_a_later_fence_closes_a_lease_at_once() -> None:
    for state in FENCED:
        assert next_state(state, LeaseEvent.SUPERSEDED) is State.CLOSED


def test_no_fence_holds_after_a_pause_before_it_is_confirmed() -> None:
    assert next_state(State.OPEN, LeaseEvent.PAUSED) not in HOLDING
    assert next_state(State.MOVING, LeaseEvent.FROZEN) is State.CLOSED
