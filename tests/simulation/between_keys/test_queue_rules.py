"""What keeps a queue from stopping, or from doing its work twice. `test_law_of_progress.py` mixes the faults."""

from collections import Counter
from collections.abc import AsyncIterator

import pytest
import trio

from swimring import Later, Reminder, Request, Service
from swimring.recipes import Step, WorkflowRun, Workflows
from tests.support.state.queues import Queue, do_nothing

pytestmark = pytest.mark.crashes_on_purpose


@pytest.mark.parametrize("same_answers", [False, True])
async def test_a_later_behind_an_old_answer_is_reported_and_changes_nothing_else(cluster, caplog, same_answers):
    async def work(queue, request, record):
        await request.node.call(queue.count, "wallet", [record.value])
        if len(queue.seen) < 5:
            raise Later(after=10, same_answers=same_answers)

    queue = Queue(work)
    node = await queue.start(cluster)
    await node.call(queue.add, "k", [7])
    await trio.sleep(25)
    if not same_answers:
        with pytest.raises(AssertionError, match=r"record 1 .* once=True .* same_answers=True.* queue:count"):
            await cluster.settled(consumers=True)
    await trio.sleep(20)
    await cluster.settled(consumers=True)
    assert (queue.seen, await node.call(queue.state, "wallet")) == ([(1, 1)] * 5, [7])
    assert caplog.text.count("may wait for ever") == (not same_answers)


async def test_a_later_without_a_pause_slows_down_and_counts_as_due(cluster):
    async def work(queue, request, record):
        if len(queue.seen) < 10:
            raise Later(after=-1)

    queue = Queue(work)
    node = await queue.start(cluster)
    await node.call(queue.add, "k", [1])
    await trio.sleep(1)
    assert 5 < len(queue.seen) < 9
    await cluster.settled(consumers=True)
    assert len(queue.seen) == 10


@pytest.fixture
def short_receipts(monkeypatch):
    """Spares a week of attempts."""
    monkeypatch.setattr("swimring.state.deduplication.table.RECEIPTS_LAST", 100)
    monkeypatch.setattr("swimring.rpc.deduplication.rules.OLDEST_AGE", 90)
    monkeypatch.setattr("swimring.state.deduplication.call_notes._AGE_OF_FAILED", 20)


@pytest.mark.usefixtures("short_receipts")
@pytest.mark.parametrize("work", ["consumer", "reminder", "sent call", "step"])
async def test_a_crash_doubts_no_call_for_the_time_in_which_it_has_only_failed(cluster, work):
    app, flows = Service("shop"), Workflows("flows", tries=1000)
    keys = app.own_keys(list[int], durable=True, sends=True)
    jobs = keys.records("jobs", int)
    works_from, is_cut = trio.current_time() + 110, trio.Event()

    @app.on("debit", once=True, cancellable=True)
    async def debit(request: Request, number: int) -> list[int]:
        if trio.current_time() < works_from:
            raise ConnectionError
        if not is_cut.is_set():
            is_cut.set()
            await trio.sleep_forever()
        keys.of(request).state.append(number)
        return keys.of(request).state

    @app.on("begin", once=True)
    async def begin(request: Request) -> None:
        if work == "consumer":
            jobs.of(request).append(1)
        elif work == "reminder":
            await keys.of(request).remind("pay", after=0)
        else:
            await keys.of(request).send(debit, "ada", 1)

    @jobs.consume()
    async def consume(request, record) -> None:
        await request.node.call(debit, "ada", 1)

    @keys.on_reminder("pay", once=True)
    async def pay(request: Request, reminder: Reminder[None]) -> None:
        await request.node.call(debit, "ada", 1)

    async def charge(step: Step) -> None:
        await step.node.call(debit, "ada", 1)

    @flows.workflow("order")
    async def order(run: WorkflowRun) -> None:
        await run.step(charge)

    (machine,) = await cluster.start(1, app, flows)
    await (order.start(machine.node, "run") if work == "step" else machine.node.call(begin, "shop"))
    await is_cut.wait()
    await cluster.power_cut()
    await trio.sleep(60)
    assert await machine.node.call(debit, "ada", 2) == [1, 2]


@pytest.mark.usefixtures("short_receipts")
async def test_the_sent_calls_behind_one_that_fails_are_not_doubted_for_that_time(cluster):
    queue, is_cut, works_from = Queue(), trio.Event(), trio.current_time() + 110

    @queue.app.on("credit", once=True, cancellable=True)
    async def credit(request: Request, number: int) -> None:
        if number == 1 and not is_cut.is_set():
            is_cut.set()
            await trio.sleep_forever()
        if number and trio.current_time() < works_from:
            raise ConnectionError
        queue.keys.of(request).state.append(number)

    async def send(own, _):
        for number in range(40):
            await own.send(credit, "ada", number)

    (machine,) = await cluster.start(1, queue.app)
    await queue.run(machine.node, send)
    await is_cut.wait()
    await cluster.power_cut()
    await trio.sleep(200)
    assert await machine.node.call(queue.state, "ada") == [*range(40)]


@pytest.mark.parametrize("nodes", [1, 2])
async def test_a_call_that_was_cancelled_before_its_handler_is_not_in_doubt(cluster, nodes):
    statistics = Service("statistics")
    counters = statistics.own_keys(int, replicas=0)

    @statistics.on("count", once=True, cancellable=False)
    async def count(request: Request, seconds: float = 0) -> int:
        await trio.sleep(seconds)
        counters.of(request).state += 1
        return counters.of(request).state

    async def work(queue, request, record):
        with trio.fail_after(5):
            await request.node.call(count, "all")

    queue = Queue(work, retry=[100])
    machines = await cluster.start(1, queue.app, *[statistics][nodes - 1 :])
    if nodes == 2:
        await cluster.start(1, statistics)
    node = machines[0].node
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.call, count, "all", 20)
        await trio.sleep(1)
        await node.call(queue.add, "k", [1])
    await trio.sleep(70)
    await node.call(count, "all")  # lets the key forget older answers
    await trio.sleep(50)
    assert await node.call(count, "all") == 4


@pytest.mark.parametrize("way", ["drain", "leave", "ask_to_drain", "end of the block"])
async def test_a_node_that_leaves_lets_its_records_end_and_takes_appends_meanwhile(cluster, way):
    sent = Counter()

    async def work(queue, request, record):
        await request.node.call(queue.count, "booked", [])
        sent[record.id] += 1
        await trio.sleep(3)

    queue = Queue(work)
    node = await queue.start(cluster, 2)
    leaving = cluster.owner_of("k")
    await node.call(queue.add, "k", [1, 2])
    await trio.sleep(0.5)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(leaving.drain if way == "end of the block" else getattr(leaving.node, way))
        for _ in range(8):
            await trio.sleep(0.5)
            with trio.fail_after(0.5):
                await node.call(queue.waiting, "k")
        await node.call(queue.add, "k", [3])
    await trio.sleep(10)
    assert sent == {1: 1, 2: 1, 3: 1}


@pytest.mark.parametrize(("callee", "ends_after"), [(None, 1), ("k", 0.3), ("other", 1)])
async def test_a_move_logs_the_record_that_it_cuts_and_waits_for_no_call_that_waits_for_it(
    cluster, caplog, callee, ends_after
):
    is_moving, cut_at = trio.Event(), []

    async def work(queue, request, record):
        if len(queue.seen) == 1:
            await request.own.wait_moving()
            began = trio.current_time()
            is_moving.set()
            try:
                await request.node.call(hang, callee)
            finally:
                cut_at.append(trio.current_time() - began)

    queue = Queue(work, budget=None if callee is None else 20)

    @queue.app.on("hang", idempotent=True, shared=True)
    async def hang(request: Request) -> None:
        await trio.sleep(30)

    node = await queue.start(cluster, 2)
    await node.call(queue.add, "k", [1])
    await trio.sleep(1)
    await cluster.owner_of("k").node.cordon()
    await is_moving.wait()
    await trio.sleep(3)
    assert cut_at[0] == pytest.approx(ends_after, abs=0.25)
    assert "the consumer of record 1 of jobs in key 'k' of queue was cancelled as the key moved" in caplog.text


@pytest.mark.parametrize(
    ("consumer", "other_call", "is_cancelled"),
    [
        ("only copies", "erases", True),
        ("waits for its key", "erases", True),
        ("has finished", "erases", True),
        ("has finished", "deletes", False),
        ("erases in a block", None, False),
        ("erases by a call", None, False),
        ("erases by another service", None, False),
    ],
)
async def test_a_deletion_cancels_the_consumer_unless_that_has_asked_for_it(
    cluster, caplog, consumer, other_call, is_cancelled
):
    accounts, copied = Service("accounts"), []

    async def erase(own, _=None):
        await trio.sleep(0.7)
        await own.delete(drop_messages=other_call != "deletes")

    @accounts.on("close")
    async def close(request: Request) -> None:
        await queue.run(request.node, erase)
        await trio.sleep(1)

    async def work(queue, request, batch):
        if consumer == "has finished":
            async with batch.finish():
                pass
        elif consumer == "erases in a block":
            await erase(request.own)
        elif consumer == "erases by a call":
            await queue.run(request.node, erase)
        elif consumer == "erases by another service":
            await request.node.call(close, "k")
        for record in batch:
            if consumer == "waits for its key":
                await queue.run(request.node, lambda _own, _records: None)
            await trio.sleep(1)
            copied.append(record.value)

    queue = Queue(work, batch=True)
    node = (await cluster.start(2, queue.app, accounts))[0].node
    await cluster.settled()
    await node.call(queue.add, "k", [1, 2, 3])
    await trio.sleep(0.8)
    if other_call:
        await queue.run(node, erase)
    await trio.sleep(10)
    assert copied == ([1] if is_cancelled else [1, 2, 3])
    assert ("is cancelled, because the key was deleted" in caplog.text) == is_cancelled


async def test_a_record_that_ends_its_node_is_blamed_alone(cluster):
    kills, killed = trio.open_memory_channel(10)

    async def work(queue, request, record):
        if record.value:
            kills.send_nowait(record.id)
            await trio.sleep_forever()

    queue = Queue(work)
    (machine,) = await cluster.start(1, queue.app)
    await machine.node.call(queue.add, "k", [0, 0, 1, 0])
    with trio.move_on_after(200):
        async for _ in killed:
            machine.crash()
            await machine.restart()
    assert Counter(number for number, _ in queue.seen) == {1: 2, 2: 2, 3: 5}  # the last attempt is alone, and at once


@pytest.mark.parametrize(("keep", "gaps"), [(0, 1), (1000, 0)])
async def test_a_follower_counts_expired_records_as_a_gap_and_deleted_ones_as_none(cluster, keep, gaps):
    queue = Queue(do_nothing if keep == 0 else None, keep=keep)

    @queue.app.on("tail", idempotent=True, shared=True)
    async def tail(request: Request) -> AsyncIterator[int]:
        async for record in queue.jobs.of(request).follow():
            yield record.value
            await trio.sleep(5)

    node = await queue.start(cluster)
    async with node.follow(tail, "k") as stream:
        await trio.sleep(1)
        await node.call(queue.add, "k", [1])
        assert await anext(stream) == 1
        await node.call(queue.add, "k", [2])
        await queue.run(node, lambda _, jobs: keep and jobs.delete(2))
        await trio.sleep(10)
        await node.call(queue.add, "k", [3])
        assert (await anext(stream), stream.gaps) == (3, gaps)
