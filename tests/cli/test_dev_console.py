"""The console of ``swimring dev`` drops only the lines that ``dev`` itself says."""

import logging

import pytest

from swimring.cli.running.dev_console import BriefConsole


@pytest.mark.parametrize(
    ("member", "statuses", "shown"),
    [
        ("n2", "alive left alive", ""),
        ("n2", "alive suspect dead alive left alive", "suspect dead alive"),
        ("127.0.0.1-7983", "alive left", "alive left"),  # of `swimring run` in another terminal
    ],
)
def test_failures_recoveries_and_the_members_of_other_commands_are_shown(member, statuses, shown):
    console = BriefConsole()
    records = [
        logging.makeLogRecord({"name": "swimring.gossip", "msg": status, "event": f"member.{status}", "peer": member})
        for status in statuses.split()
    ]
    assert [record.msg for record in records if console.filter(record)] == shown.split()
