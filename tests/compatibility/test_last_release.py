"""The reasons in `last_release.toml` hold, which `nox -s last_release` shows only at the end of its long run."""

import tomllib

import pytest

from tests.compatibility.last_release import REASONS, sort_by_reason

pytestmark = pytest.mark.quick


def test_the_changes_have_each_quotation_and_each_endless_test_has_a_reason():
    reasons = tomllib.loads(REASONS.read_text())
    unknown = "tests/test_unknown.py::test_without_a_reason"
    _private, _listed, others = sort_by_reason([*reasons["listed"], *reasons["endless"], unknown])
    assert others == [unknown]
