"""``pytest -p tests.support.suite.unknown_trio`` runs nodes as with a Trio whose private parts have changed."""

import pytest

from swimring.rpc.workers.event_loop import SHORT_CUTS

assert not SHORT_CUTS.is_checked, "a node has started before this plugin"
SHORT_CUTS.is_checked = True

_WITH_THE_QUICK_TESTS = {"test_hundreds_of_casts_and_open_calls_do_not_block_others"}
"""Slow tests that keep many workers busy."""


@pytest.hookimpl(tryfirst=True)  # before ``-m`` selects
def pytest_collection_modifyitems(items):
    for item in items:
        if item.name in _WITH_THE_QUICK_TESTS:
            item.own_markers[:] = [mark for mark in item.own_markers if mark.name != "slow"]
