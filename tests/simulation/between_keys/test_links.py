"""The links from the span of a consumer to the sampled requests that have appended its records."""

from contextlib import ExitStack, nullcontext

import pytest
import trio
from opentelemetry.trace import SpanKind

from swimring.tracing import Trace, use_trace
from tests.support.monitoring.span_recorder import collecting
from tests.support.state.queues import Queue, do_nothing


def stored_links(cluster):
    return sum(
        place.startswith(b"swimring.link.") for life in cluster.database.tables.records.values() for place in life
    )


def trace_of(number, *, is_sampled=True):
    return use_trace(Trace(trace_id=f"{number:032x}", span_id="1" * 16, flags=int(is_sampled)))


def linked_traces(span):
    return [link.context.trace_id for link in span.links]


@pytest.mark.parametrize(
    ("options", "expected"),
    [({}, [[1], [1], [1], [1], [], [3], [3]]), ({"batch": 2}, [[1], [1], [1], [3]])],
    ids=["records", "batches"],
)
async def test_a_record_is_linked_in_each_attempt_and_its_link_ends_with_it(cluster, options, expected):
    async def work(queue, request, due):
        await request.node.call(queue.state, "other")
        async with due.finish():
            if len(calls()) == 1:
                raise ConnectionError("this undoes the deletion of the link, too")

    def calls():
        return collector.spans("queue/state", SpanKind.INTERNAL)

    with collecting() as collector, ExitStack() as stack:
        queue = Queue(work, **options)
        node = await queue.start(cluster)
        stack.enter_context(node.observed_by(collector.tracing))
        await queue.run(node, lambda _, jobs: jobs.pause())
        for number, values in (1, [1, 2, 3]), (2, [4]), (3, [5, 6]):
            with trace_of(number, is_sampled=number != 2):
                await node.call(queue.add, "k", values)
        assert stored_links(cluster) == 2
        await queue.run(node, lambda _, jobs: jobs.resume())
        await trio.sleep(5)
        assert [*map(linked_traces, calls())] == expected
        windows = [*map(linked_traces, collector.spans("queue/reminder jobs", SpanKind.SERVER))]
        assert (windows[0], windows[-1][-1]) == ([1], 3)
        assert stored_links(cluster) == 0


@pytest.mark.parametrize("is_sampled", [False, True])
async def test_sampling_does_not_lower_the_size_of_a_commit(cluster, is_sampled):
    queue = Queue(do_nothing, kind=bytes, batch=True)
    node = await queue.start(cluster)
    with trace_of(1) if is_sampled else nullcontext():
        await queue.run(node, lambda _, jobs: [jobs.pause(), *(jobs.append(bytes(8_000)) for _ in range(505))])
    assert stored_links(cluster) == is_sampled
