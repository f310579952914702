"""Which encodings of a state can cause a rollback, and which only look."""

from types import SimpleNamespace

import pytest

from swimring import LocalProtocolError, Service
from swimring.ownership.working_state.working_state import WorkingState
from swimring.state import MAX_STATE_BYTES, NO_STATE, WITHOUT_PROGRAM, WriteLog

LEASE = SimpleNamespace()


def key_with(state):
    key = WorkingState(Service("pages").own_keys(bytes, replicas=0), "home", LEASE)
    key.log = WriteLog(None, None, NO_STATE, WITHOUT_PROGRAM)
    key.assign(state)
    return key


def test_the_queries_do_not_flag_an_invalid_state():
    key = key_with(10)
    with pytest.raises(LocalProtocolError):
        key.encoded()
    assert not key.may_be_invalid


def test_the_other_encodings_flag_it():
    flagged, rejected = key_with(10), key_with(10)
    assert flagged.encode_or_flag() == NO_STATE
    with pytest.raises(LocalProtocolError):
        rejected.encode_or_reject()
    assert flagged.may_be_invalid
    assert rejected.may_be_invalid


def test_a_write_rejects_a_state_that_is_too_large():
    key = key_with(bytes(MAX_STATE_BYTES))
    with pytest.raises(LocalProtocolError, match="at most"):
        key.encode_for_write(())
    assert key.may_be_invalid
