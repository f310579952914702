"""Each point of the trust model in docs/reference/security.md has tests, or stands under "not protected"."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PROTECTED = {
    "Handlers.": [
        "test_each_handler_of_a_node_refuses_each_kind_of_call_without_a_right",
        "test_the_handler_that_was_found_is_checked_too",
        "test_a_right_opens_nothing_wider",
        "test_a_node_forwards_only_for_its_own_identity",
    ],
    "Keys.": [
        "test_a_search_needs_its_right_and_fails_at_once_without",
        "test_a_star_covers_all_handlers_but_those_that_have_to_be_named",
        "test_other_identities_get_no_part_of_the_statistics_that_names_keys",
        "test_a_node_that_offers_the_service_of_another_team_gets_no_call_and_no_copy",
    ],
    "Callers.": [
        "test_a_node_that_offers_the_service_of_another_team_gets_no_call_and_no_copy",
        "test_a_client_sends_nothing_to_a_node_that_does_not_run_the_service",
    ],
    "Operations.": [
        "test_commands_work_for_an_operator_and_are_one_line_for_others",
        "test_a_client_cannot_evict_or_throttle_another_team_through_its_own_node",
        "test_the_actions_of_the_dashboard_have_the_identity_of_its_node",
        "test_a_peer_without_the_secret_cannot_gossip",
    ],
}


def test_each_protection_of_the_trust_model_has_tests_that_exist():
    page = (ROOT / "docs" / "reference" / "security.md").read_text()
    first_list = re.search(r"(?ms)^- .*?\n\n", page)[0]
    assert len(re.findall(r"(?m)^- ", first_list)) == len(PROTECTED)
    tests = "".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    assert [name for names in PROTECTED.values() for name in names if f"def {name}(" not in tests] == []
