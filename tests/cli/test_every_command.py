"""Rules for every command, including future ones."""

from __future__ import annotations

import re
import shlex
import socket
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from swimring.cli.app import app
from tests.support.system.command_runner import Run, run
from tests.support.system.command_table import ASKING, COMMANDS, NEEDED, options_of

if TYPE_CHECKING:
    from collections.abc import Iterator

__all__ = ["run"]

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "command-line.md"
TESTS = Path(__file__).parents[1]
ONE = {
    **dict.fromkeys(
        ("calls", "state due", "state restart", "state pause", "state resume"),
        "integration/test_stuck_commands.py::test_a_mistake_or_a_missing_right_gives_one_line",
    ),
    **dict.fromkeys(
        ("config list", "config set", "config unset"),
        "integration/test_operating.py::test_a_setting_for_all_is_set_listed_and_unset",
    ),
    "run": "cli/test_command_line.py::test_an_unusable_state_folder_is_one_line_and_status_1",
    "dev": "integration/test_statuses.py::test_failures_end_with_status_1",
    **dict.fromkeys(
        ("state show", "state delete", "state export"), "integration/test_statuses.py::test_failures_end_with_status_1"
    ),
    "state find": "integration/test_records_commands.py::test_a_search_without_an_answer_in_time_ends_with_status_1",
    "contract check": "cli/project/test_contract.py::test_breaking_changes_are_listed_and_end_with_status_1",
    "state copy": "integration/test_state_copy.py::test_a_database_that_fails_ends_with_status_1",
    "state check": "cli/data/test_state_check.py::test_each_problem_is_reported_with_its_place",
    "state import": (
        "integration/test_state_command.py::test_a_damaged_file_is_reported_by_line_and_its_other_keys_are_imported"
    ),
    "lookup": "integration/test_statuses.py::test_failures_end_with_status_1",
    "trace": "integration/test_statuses.py::test_failures_end_with_status_1",
    "call": "integration/test_statuses.py::test_failures_end_with_status_1",
    "bench": "integration/test_statuses.py::test_failures_end_with_status_1",
    "doctor": "integration/test_statuses.py::test_failures_end_with_status_1",
    "keys list": "integration/test_statuses.py::test_failures_end_with_status_1",
    "keys add": "integration/test_statuses.py::test_failures_end_with_status_1",
    "keys use": "integration/test_statuses.py::test_failures_end_with_status_1",
    "keys remove": "integration/test_statuses.py::test_failures_end_with_status_1",
    "state list": "integration/test_statuses.py::test_failures_end_with_status_1",
    "drain": "integration/test_statuses.py::test_an_operation_that_takes_too_long_ends_with_status_1",
    "cordon": "integration/test_statuses.py::test_an_operation_that_takes_too_long_ends_with_status_1",
    "uncordon": "integration/test_statuses.py::test_an_operation_that_takes_too_long_ends_with_status_1",
    "evict": "integration/test_statuses.py::test_an_operation_that_takes_too_long_ends_with_status_1",
    "ring": "integration/test_watching.py::test_ring_and_top_show_what_a_node_does",
    **dict.fromkeys(
        ("workflows list", "workflows show", "workflows retry", "workflows resolve", "workflows cancel"),
        "integration/test_workflows.py::test_the_commands_show_stuck_runs_and_get_them_going",
    ),
    "workflows delete": "integration/test_workflows.py::test_a_run_is_cancelled_and_deleted_by_the_id_that_is_listed",
    "top": "integration/test_access.py::test_commands_work_for_an_operator_and_are_one_line_for_others",
    "sim": "integration/test_new.py::test_a_failing_sweep_prints_the_reason_and_returns_its_status",
    "demo": "cli/test_demo_parts.py::test_the_demo_succeeds_only_if_the_totals_are_equal",
}
"""For each command that can end with status 1, the test that covers it."""


@pytest.fixture
def secret(tmp_path: Path) -> str:
    file = tmp_path / "ring.secret"
    file.touch(mode=0o600)
    file.write_text("ab" * 32)
    return str(file)


@pytest.fixture
def silent() -> Iterator[str]:
    """The address of a listener that accepts connections and sends nothing."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


def typed(name: str, *more: str, secret: str = "") -> list[str]:
    arguments = [secret if one == "FILE" else one for one in NEEDED.get(name, [])]
    return [*name.split(), *arguments, *more]


@pytest.mark.parametrize("name", COMMANDS)
def test_each_command_has_help_with_a_valid_example_and_a_text_for_each_option(run: Run, name: str) -> None:
    status, out, err = run(*name.split(), "--help")
    assert (status, err) == (0, "")
    assert f"Usage: swimring {name}" in out
    assert f"\nExample: swimring {name}" in out
    assert "\x1b" not in out
    assert ("\nExit status 1: " in out) == (name in ONE)
    assert ("\nExit status 3: " in out) == (name in ASKING and name != "doctor")
    unexplained = [option for option, text in options_of(name).items() if not text]
    assert unexplained == []
    (example,) = re.findall(r"^Example: (.*)$", out, re.MULTILINE)
    function, *_ = app.parse_args(shlex.split(example)[1:], exit_on_error=False, print_error=False)
    assert function is COMMANDS[name].default_command


@pytest.mark.parametrize("name", COMMANDS)
def test_a_command_takes_json(name: str) -> None:
    assert "--json" in options_of(name)


@pytest.mark.parametrize("name", COMMANDS)
def test_an_unknown_option_is_one_line_with_a_hint_and_status_2(run: Run, name: str) -> None:
    status, out, err = run(*typed(name), "--jsn")
    assert (status, out) == (2, "")
    assert err == "swimring: Unknown option: --jsn. Did you mean --json?\n"


@pytest.mark.parametrize("name", sorted(NEEDED))
def test_the_error_names_a_missing_argument(run: Run, name: str) -> None:
    status, out, err = run(*name.split())
    assert (status, out) == (2, "")
    assert re.fullmatch(r".*(requires an argument|write MODULE:NAME).*\n", err)


@pytest.mark.parametrize("name", [name for name in ASKING if name != "doctor"])
@pytest.mark.parametrize("where", ["nobody", "silent"])
def test_each_client_command_without_a_node_prints_one_line_and_returns_3(
    run: Run, name: str, where: str, silent: str, secret: str
) -> None:
    join = "127.0.0.1:1" if where == "nobody" else silent
    options = ("--join", join, "--secret-file", secret, "--within", "0.05", "--json")
    status, out, err = run(*typed(name, secret=secret), *options)
    assert (status, out) == (3, "")
    assert re.fullmatch(rf"swimring: no node answers at {join} .*\n", err)


@pytest.mark.parametrize("name", ASKING)
def test_each_client_command_refuses_an_invalid_time_limit(run: Run, name: str, secret: str) -> None:
    status, out, err = run(*typed(name, secret=secret), "--within", "0", "--secret-file", secret)
    assert (status, out) == (2, "")
    assert "seconds above 0" in err


def test_the_documentation_lists_the_exit_statuses_of_all_commands() -> None:
    """The test of each command's help looks for its statuses."""
    assert {*ONE, *ASKING} <= set(COMMANDS)
    table = PAGE.read_text().partition("| subject | commands |")[2].partition("\n\n")[0]
    assert set(re.findall(r"`([a-z]+)`", table)) == {name.split()[0] for name in COMMANDS}


@pytest.mark.parametrize("test", sorted(set(ONE.values())))
def test_the_listed_tests_exist(test: str) -> None:
    file, name = test.split("::")
    assert f"def {name}(" in (TESTS / file).read_text()
