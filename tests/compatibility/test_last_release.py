"""`nox -s last_release` excuses a failed test of the last release only for a reason that holds."""

import pytest

from tests.compatibility.last_release import read_reasons, sort_by_reason

pytestmark = pytest.mark.quick


def test_a_failure_needs_a_private_name_or_a_quotation_that_the_changes_have():
    reasons = {
        "private": {"test_private": "Pool._dial"},
        "listed": {"test_listed": "is refused", "test_misquoted": "is accepted"},
    }
    failed = ["test_private[1]", "test_listed", "test_misquoted", "test_unknown"]
    private, listed, others = sort_by_reason(failed, reasons, "A wrong value is refused.")
    assert private == ["test_private[1]"]
    assert listed == ["test_listed"]
    assert others == ["test_misquoted", "test_unknown"]


def test_each_endless_test_has_a_reason():
    reasons, _changes = read_reasons()
    explained = (*reasons["private"], *reasons["listed"])
    assert [test for test in reasons["endless"] if not test.startswith(explained)] == []
