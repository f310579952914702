"""Work that a service repeats itself: the ids of its calls, and its spans."""

import pytest
import trio

from examples.counter import add, app
from swimring import Instrument, current_trace
from swimring.instrument import SpanKind

pytestmark = pytest.mark.slow


async def test_the_calls_of_an_attempt_count_once_over_all_attempts(cluster):
    [one] = await cluster.start(1, app)
    with one.node.attempt("job", age=0) as first:
        assert [await one.node.call(add, "k"), await one.node.call(add, "k")] == [1, 2]
    for _ in range(2):  # so that the key forgets those answers
        await trio.sleep(70)
        await one.node.call(add, "k", 0)
    with one.node.attempt("job", age=140, notes=first.notes(), has_all_notes=True):
        assert [await one.node.call(add, "k") for _ in range(3)] == [1, 2, 3]
    with one.node.attempt("other job", age=0):
        assert await one.node.call(add, "k") == 4


async def test_a_span_is_reported_with_its_outcome_in_the_trace_of_its_parent(cluster):
    class Spans(Instrument):
        traced = True

        def span_started(self, span):
            return span.kind is SpanKind.STEP

        def span_ended(self, span, outcome):
            ended.append((span.ns, span.cmd, span.key, span.attempt, outcome))

    [one], ended = await cluster.start(1, app), []
    with one.node.trace() as parent:
        pass
    with one.node.observed_by(Spans()), one.node.span("jobs", "step mail", key=7, attempt=2, parent=parent.context):
        assert current_trace().trace_id == parent.trace_id
    assert current_trace() is None
    assert ended == [("jobs", "step mail", "7", 2, "ok")]
