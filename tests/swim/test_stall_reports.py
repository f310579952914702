"""Which calls the reports of blocked nodes refuse."""

from types import SimpleNamespace

import pytest

from swimring.identity import NodeId
from swimring.swim import Stalled, StallReports, Status, checksum_of_key, stall_reports


def reports_of(keys, *, command="pay", status=Status.DEAD):
    members = {f"n{number}": SimpleNamespace(id=NodeId(f"n{number}", 1), status=status) for number in range(len(keys))}
    reports = StallReports(members.get)
    for member, key in zip(members.values(), keys, strict=True):
        reports.receive(member.id, Stalled(service="shop", command=command, key=checksum_of_key(key)), now=0)
    return reports, members


def refused_keys(reports, *, service="shop", command="pay", serving=2, now=1):
    return [key for key in ("a", "b", "c", None) if reports.blocked_by(service, command, key, serving=serving, now=now)]


@pytest.mark.parametrize(
    ("reported", "serving", "refused"),
    [
        (["a", b"a"], 1, ["a"]),
        (["a", "a"], 998, ["a"]),
        (["a", "b"], 4, ["a", "b", "c", None]),
        (["a", "b"], 5, []),
        (["a", "a", "b"], 7, ["a"]),
        ([None, None], 4, ["a", "b", "c", None]),
        ([None, None], 5, []),
    ],
)
def test_two_nodes_refuse_a_key_and_a_third_of_the_nodes_a_handler(reported, serving, refused):
    reports, _ = reports_of(reported)
    assert refused_keys(reports, serving=serving) == refused
    assert refused_keys(reports, serving=serving, command="get") == []
    assert refused_keys(reports, serving=serving, service="mail") == []


def test_keys_that_block_while_they_open_refuse_each_command_with_a_key():
    assert refused_keys(reports_of("aa", command=None)[0], command="get") == ["a"]
    assert refused_keys(reports_of("ab", command=None)[0], command="get") == ["a", "b", "c"]


def test_one_report_refuses_nothing():
    assert refused_keys(reports_of("a")[0], serving=1) == []


def test_only_the_report_of_a_dead_process_counts():
    for status in (Status.ALIVE, Status.SUSPECT, Status.LEFT):
        assert refused_keys(reports_of("aa", status=status)[0]) == []
    reports, members = reports_of("aa")
    members["n0"].id = NodeId("n0", 2)
    assert refused_keys(reports) == []


def test_a_report_ends_unless_it_is_repeated():
    reports, _ = reports_of("aa")
    assert refused_keys(reports, now=9.9) == ["a"]
    assert refused_keys(reports, now=10) == []
    assert not reports.has_any


def test_the_report_of_a_stranger_is_not_stored():
    reports, _ = reports_of("")
    reports.receive(NodeId("stranger", 1), Stalled(service="shop", command="pay", key=1), now=0)
    assert not reports.has_any


def test_a_planted_minimum_of_one_report_is_caught(monkeypatch):
    monkeypatch.setattr(stall_reports, "MIN_REPORTS", 1)
    with pytest.raises(AssertionError):
        test_one_report_refuses_nothing()
