"""Callers give up on their writes to a real PostgreSQL."""

import pytest

from swimring.ownership.group_commit.open_state import OpenState
from swimring.recipes import KeyValue
from tests.support.databases.fail_over import open_nodes
from tests.support.state.impatient_callers import check_impatient_callers

pytestmark = [pytest.mark.slow, pytest.mark.costly]


async def test_a_history_in_which_callers_give_up_is_linearizable(postgres, seed, monkeypatch):
    async def note_commit(kept, commit=OpenState.commit_abandoned):
        await commit(kept)
        finished.append(kept)

    finished = []
    monkeypatch.setattr(OpenState, "commit_abandoned", note_commit)
    store = KeyValue("kv", int, durable=True)
    async with open_nodes(2, store, storage=postgres.url(postgres.new_database())) as nodes:
        await check_impatient_callers(store, nodes, seed=seed, keys=40)
    assert finished, "no caller has given up during a commit"
