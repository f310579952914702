"""The ``tracestate`` of a request is passed on as W3C Trace Context says."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from opentelemetry.trace import TraceState
from starlette.requests import Request

from swimring.asgi.program_state import in_trace
from swimring.tracing import MAX_STATE, current_trace

MANY = [f"k{number}=1" for number in range(16_000)]
LONG, MEDIUM = "x" * 253, "x" * 120


def passed_on(*lines):
    headers = [(b"traceparent", f"00-{'1' * 32}-{'2' * 16}-01".encode())]
    with in_trace(Request({"type": "http", "headers": headers + [(b"tracestate", line.encode()) for line in lines]})):
        return current_trace().state


@pytest.mark.parametrize(
    ("lines", "state"),
    [
        (["rojo=1", "congo=2"], "rojo=1,congo=2"),
        (["a=1 ,\t, b= 2"], "a=1,b= 2"),
        (["," * 100 + "a=1"], "a=1"),
        (["a=1,bad=YQ==,Upper=1,1=1,1@vendor=1,empty=,a=2"], "a=1,1@vendor=1"),
        ([",".join(MANY)], ",".join(MANY[:32])),
        ([f"a={LONG},b={LONG},short=1"], f"a={LONG},short=1"),
        ([",".join(f"{key}={MEDIUM}" for key in "abcde")], ",".join(f"{key}={MEDIUM}" for key in "abcd")),
    ],
    ids=["lines", "spaces", "empty members", "invalid", "many", "long first", "then the last"],
)
def test_a_state_keeps_its_valid_entries_as_far_as_they_fit(lines, state):
    assert passed_on(*lines) == state


@given(st.lists(st.text("ab1@=, \t", max_size=8) | st.just(f"c={LONG}")))
def test_opentelemetry_accepts_each_state_that_is_passed_on(lines):
    state = passed_on(*lines)
    assert len(state) <= MAX_STATE
    assert TraceState.from_header([state]).to_header() == state
