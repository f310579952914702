"""The report of a node of any release is decoded into named fields."""

import logging

import pytest

from swimring import Request, Service
from swimring.admin.inspection.node_reports import HandlerRow, Report, _warn_once, read_report
from swimring.codec import collecting_warnings
from tests.support.monitoring.admin_ports import start_ports
from tests.support.monitoring.marked_shop import orders, put, shop


def test_missing_fields_have_defaults_and_unknown_or_malformed_ones_hide_no_others():
    rows = [7, {"ns": "shop", "cmd": "add", "rate": 1, "of_a_later_release": 1}, {"ns": "shop", "cmd": 7}]
    report = read_report({"name": "a", "lag": "long", "ownership": None, "callers": 7, "traffic": rows, "new": 1})
    assert report == Report(name="a", traffic=[HandlerRow(ns="shop", cmd="add", rate=1.0)])


def test_each_part_that_is_left_out_gives_one_warning(caplog):
    _warn_once.cache_clear()
    for _ in range(2):
        read_report({"lag": "long", "traffic": [7, 8]})
    warnings = [(record.event, *record.args) for record in caplog.records if record.levelno == logging.WARNING]
    assert warnings == [("report.unreadable", "lag"), ("report.unreadable", "traffic")]


def test_the_report_of_an_older_node_gives_no_warning_of_a_renamed_field(caplog):
    with collecting_warnings() as warnings:  # the log has each warning only once in a process
        report = read_report({"traffic": [{"ns": "shop", "cmd": "add", "not_read": 1}]})
    assert report.traffic == [HandlerRow(ns="shop", cmd="add")]
    assert (warnings, caplog.records) == ([], [])


@pytest.mark.slow
async def test_no_part_of_a_report_of_this_release_is_left_out(cluster, caplog):
    caplog.set_level(logging.DEBUG, "swimring.http")
    (port,) = await start_ports(cluster, 1, shop, orders)
    await port.node.call(put, "k", "tea")
    await port.findings()
    assert [record for record in caplog.records if record.name == "swimring.http"] == []


async def test_a_float_as_the_bound_of_memory_does_not_hide_the_storage(cluster):
    cache = Service("cache")
    cache.own_keys(int, memory=50e6, replicas=0)
    accounts = Service("accounts")
    accounts.own_keys(int, durable=True)

    @cache.on("count", once=True)
    async def count(request: Request) -> None:
        request.own.state += 1

    [member] = await cluster.start(1, cache, accounts)
    await member.node.call(count, "key")
    ownership = read_report(member.node.report(["ownership"], {})).ownership
    assert ownership.storage is not None
    assert 50e6 in [use.bound for use in ownership.memory]
