"""The log lines of a web route have the id of its request's trace."""

import json
import logging

import pytest
from fastapi import FastAPI

from swimring.observe import JsonFormatter
from swimring.tracing import Trace, use_trace
from tests.support.monitoring.span_recorder import collecting
from tests.support.web.http_server import open_server

PARENT = f"00-{'a' * 32}-{'b' * 16}-01"


async def lines_of_a_failure(web, caplog, headers=""):
    @web.get("/carts/{owner}")
    async def show(owner: str) -> None:
        logging.getLogger("shop").warning("the cart is empty")
        raise RuntimeError

    caplog.handler.setFormatter(JsonFormatter())
    async with open_server(web) as server:
        await server.exchange(f"GET /carts/ada HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode())
    return [json.loads(line) for line in caplog.text.splitlines()]


async def test_a_route_and_its_failure_are_logged_in_the_span_of_the_framework(autojump_clock, caplog):
    with collecting() as collector:
        lines = await lines_of_a_failure(FastAPI(telemetry={"tracer_provider": collector.provider}), caplog)
    assert [int(line["trace_id"], 16) for line in lines] == [collector.spans()[0].context.trace_id] * 2


async def test_a_failure_names_the_pattern_of_its_route_and_the_trace_of_its_client(autojump_clock, caplog):
    _, failure = await lines_of_a_failure(FastAPI(), caplog, f"traceparent: {PARENT}\r\n")
    assert failure["msg"].endswith("GET /carts/{owner}")
    assert failure["trace_id"] == "a" * 32


@pytest.mark.parametrize("trace", [None, Trace.read(PARENT)], ids=["in a route", "in a handler"])
def test_a_line_keeps_the_trace_id_that_the_program_gives_it(trace):
    record = logging.makeLogRecord({"name": "shop", "trace_id": "projects/shop/1"})
    with collecting() as collector, collector.tracer.start_as_current_span("GET /"), use_trace(trace):
        assert json.loads(JsonFormatter().format(record))["trace_id"] == "projects/shop/1"
