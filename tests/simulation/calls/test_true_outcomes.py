"""A call reports what has happened: whether its handler may have run, and no success for a part of an upload."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass

import pytest
import trio

from swimring import (
    CallError,
    Channel,
    InvalidRequest,
    LocalProtocolError,
    Objects,
    Overloaded,
    Reply,
    Request,
    Service,
    StreamReset,
)
from swimring.client import connect
from tests.support.calls.stream_pairs import logged, read_all

app = Service("bank", queue_for=0.05)
MISSING = {"ns": "bank", "cmd": "missing", "key": "k"}


@app.on("peek")
async def peek(request: Request) -> None:
    await anext(aiter(request.streams["file"]))


@app.on("pay", at_once=1)
async def pay(request: Request, seconds: float) -> None:
    await trio.sleep(seconds)


@app.on("store")
async def store(request: Request, *, fails_after: int | None = None) -> int:
    size = 0
    async for chunk in request.streams["file"]:
        size += len(chunk)
        if fails_after is not None and size >= fails_after:
            raise ValueError("the disk is full")
    return size


@app.on("take")
async def take(channel: Channel[int, int]) -> None:
    await trio.sleep_forever()


@app.on("lines")
async def lines(request: Request) -> AsyncIterator[bytes]:
    yield await read_all(request.streams["file"])
    await trio.sleep_forever()


@pytest.fixture
async def node(cluster):
    [host] = await cluster.start(1, app)
    return host.node


async def chunks():
    for _ in range(4):
        yield bytes(10)
        await trio.sleep(0.1)


# ---------------------------------------------------------------------------------------------------- maybe_executed


@pytest.mark.parametrize(("busy_for", "has_begun"), [(0.5, True), (9, False)])
async def test_the_refusal_behind_a_time_out_says_whether_a_later_attempt_has_begun(node, busy_for, has_begun):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.call, pay, "other", busy_for)
        await trio.sleep(0.1)
        with pytest.raises(trio.TooSlowError) as raised:
            await node.within(5).call(pay, "k", 60)
    assert isinstance(raised.value.__cause__, Overloaded)
    assert raised.value.__cause__.maybe_executed is has_begun


@pytest.mark.parametrize("is_grouped", [False, True])
async def test_the_error_of_a_source_is_true_of_its_upload(node, is_grouped):
    async def source():
        yield b"first"
        if is_grouped:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(node.request, MISSING)
        await node.request(MISSING)

    with pytest.raises((CallError, ExceptionGroup)) as raised:
        await node.call(store.with_streams(file=source()), "k")
    [error] = getattr(raised.value, "exceptions", [raised.value])
    assert error.maybe_executed


async def test_a_wrong_item_does_not_say_that_its_call_has_not_run(node):
    async with node.open(take, "k") as call:
        with pytest.raises(InvalidRequest) as raised:
            await call.send("no number")
    assert raised.value.maybe_executed


async def test_a_refused_resumption_does_not_say_that_a_followed_handler_has_not_run(cluster):
    changed = Service("bank")

    @changed.on("lines")
    async def needs_more(request: Request, since: int) -> AsyncIterator[bytes]:
        yield b""

    [old] = await cluster.start(1, app)
    [caller] = await cluster.start(1)
    await cluster.settled()
    async with caller.node.follow(lines.with_streams(file=b"x"), "k") as items:
        await anext(items)
        old.crash()
        await cluster.start(1, changed)
        with pytest.raises(InvalidRequest) as raised:
            await anext(items)
    assert raised.value.maybe_executed


# ----------------------------------------------------------------------------------------------------------- sources


@pytest.mark.parametrize("fails_after", [10, 40])
@pytest.mark.parametrize("is_direct", [False, True])
async def test_a_generator_that_a_failed_call_has_read_is_refused(node, fails_after, is_direct):
    caller = node.peer(node.name) if is_direct else node
    upload = store.with_streams(file=chunks())
    with pytest.raises(ValueError, match="disk"):
        await caller.call(upload, "k", fails_after=fails_after)
    with pytest.raises(LocalProtocolError, match="make a new one"):
        await caller.call(upload, "k")


async def test_a_generator_that_no_failed_call_has_read_stays_a_source(node):
    absent = Service("absent").on("store")(store.function)
    source = chunks()
    with pytest.raises(CallError):
        await node.call(absent.with_streams(file=source), "k")
    upload = store.with_streams(file=source)
    assert await node.call(upload, "k") == 40
    with pytest.raises(LocalProtocolError, match="make a new one"):  # it would upload nothing
        await node.call(upload, "k")


async def test_a_generator_is_refused_after_a_call_that_has_read_only_its_beginning(node):
    async def endless():
        while True:
            yield bytes(10)
            await trio.sleep(1)

    source = endless()
    await node.call(peek.with_streams(file=source), "k")
    with pytest.raises(LocalProtocolError, match="make a new one"):  # that call has closed it
        await node.call(store.with_streams(file=source), "k")


@pytest.mark.parametrize("kind", ["generator", "generator that never waits", "memory channel"])
async def test_of_two_calls_only_one_gets_an_iterator_unless_it_is_a_memory_channel(node, kind):
    async def upload():
        with suppress(LocalProtocolError):
            sizes.append(await node.call(store.with_streams(file=source), "k"))

    async def at_once():
        yield bytes(40)

    sending, receiving = trio.open_memory_channel(0)
    sizes, source = [], {"generator": chunks(), "memory channel": receiving}.get(kind) or at_once()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(upload)
        nursery.start_soon(upload)
        with sending:
            await trio.sleep(1)
            for _ in range(4 if source is receiving else 0):
                await sending.send(bytes(10))
            await trio.sleep(1)
    assert (sum(sizes), len(sizes)) == (40, 2 if kind == "memory channel" else 1)


@pytest.mark.parametrize(
    ("kind", "second_after", "expected"),
    [("generator", 0.1, [40]), ("generator", 5, [40]), ("memory channel", 0.1, [20, 20])],
)
async def test_of_two_replies_only_one_gets_an_iterator_unless_it_is_a_memory_channel(
    cluster, kind, second_after, expected
):
    sending, receiving = trio.open_memory_channel(0)
    files, sizes, source = Service("files"), [], chunks() if kind == "generator" else receiving

    @files.on("get")
    async def get(request: Request) -> Reply[None]:
        return Reply(None, streams={"file": source})

    async def download(after):
        await trio.sleep(after)
        with suppress(CallError):
            async with host.node.open(get, "k") as call:
                sizes.append(len(await read_all((await call.result()).streams["file"])))

    [host] = await cluster.start(1, files)
    async with trio.open_nursery() as nursery, sending:
        nursery.start_soon(download, 0)
        nursery.start_soon(download, second_after)
        for _ in range(4 if source is receiving else 0):
            await trio.sleep(1)
            await sending.send(bytes(10))
    assert sizes == expected


async def test_an_ordinary_generator_of_objects_goes_on_with_a_warning_unless_it_has_finished(node, caplog):
    finished = store.with_streams(file=Objects(number for number in range(3)))
    longer = store.with_streams(file=Objects(bytes(100_000) for _ in range(20)))
    for upload in finished, longer:
        with pytest.raises(ValueError, match="disk"):
            await node.call(upload, "k", fails_after=1)
    with pytest.raises(LocalProtocolError, match="make a new one"):
        await node.call(finished, "k")
    assert await node.call(longer, "k") > 0
    assert len(logged(caplog, "source.resumed")) == 1


async def test_an_iterator_of_the_programs_own_class_goes_on_with_a_warning(node, caplog):
    @dataclass
    class Pages:  # such a class has no hash
        left: int

        def __aiter__(self):
            return self

        async def __anext__(self):
            await trio.sleep(0.1)
            if not self.left:
                raise StopAsyncIteration
            self.left -= 1
            return bytes(10)

    upload = store.with_streams(file=Pages(4))
    with pytest.raises(ValueError, match="disk"):
        await node.call(upload, "k", fails_after=10)
    assert await node.call(upload, "k") == 30
    assert len(logged(caplog, "source.resumed")) == 1


async def test_a_built_in_iterator_does_not_hide_the_error_of_its_call(node):
    with pytest.raises(ValueError, match="disk"):
        await node.call(store.with_streams(file=Objects(map(str, range(3)))), "k", fails_after=1)


async def test_several_keys_cannot_share_one_generator(node):
    async def pieces():
        for _ in range(100):
            yield b"abc"

    assert (await node.call_many(store.with_streams(file=pieces()), ["a", "a"]))["a"].value == 300
    results = await node.call_many(store.with_streams(file=b"abc"), iter(["a", "b"]))
    assert [result.value for result in results.values()] == [3, 3]
    await node.call_many(store.with_streams(file=Objects([1, 2])), ["a", "b"])
    for source in pieces(), Objects(iter([1, 2])):
        with pytest.raises(LocalProtocolError, match="for_each"):
            await node.call_many(store.with_streams(file=source), ["a", "b"])


async def test_a_node_refuses_an_ordinary_iterator_with_the_remedy(node):
    with pytest.raises(LocalProtocolError, match="async generator"):
        await node.call(store.with_streams(file=iter([b"x"])), "k")


async def test_follow_sends_its_streams_with_each_call_or_refuses_them(cluster):
    await cluster.start(2, app)
    [caller] = await cluster.start(1)
    await cluster.settled()
    async with caller.node.follow(lines.with_streams(file=b"filter"), "k") as items:
        assert await anext(items) == b"filter"
        cluster.owner_of("k", service="bank").crash()
        assert await anext(items) == b"filter"
    with pytest.raises(InvalidRequest, match="pass bytes or files"):
        caller.node.follow(lines.with_streams(file=Objects(iter([1]))), "k")


@pytest.mark.parametrize("key", ["k", None])
async def test_follow_leaves_out_a_stream_without_a_source(node, key):
    async with node.follow(lines.with_streams(file=b"filter", debug=None), key) as items:
        assert await anext(items) == b"filter"


@pytest.mark.parametrize("code", [-1, 2**63, "failed"])
async def test_a_reset_with_any_code_ends_only_its_call(node, code):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.call, pay, "other", 3)
        async with node.open(store.with_streams(file=None), "k") as call:
            await trio.sleep(1)
            call.streams["file"].reset(code, OSError("no space"))
            with pytest.raises(StreamReset, match="no space"):
                await call.result()


# ---------------------------------------------------------------------------------------------- calls to many members


@pytest.mark.parametrize("is_forwarded", [False, True])
async def test_each_handler_of_a_loop_spreads_evenly(cluster, is_forwarded):
    async def name(request: Request) -> str:
        return request.node.name

    login, images = Service("login"), Service("images")
    handlers = login.on("check")(name), images.on("measure")(name), images.on("render")(name), login.on("out")(name)
    await cluster.start(2, login, images)
    [entrance] = await cluster.start(1)
    await cluster.settled()
    pages = []

    async def call_from(caller):
        for _ in range(20):
            pages.append([await caller.call(handler, None) for handler in handlers])

    async def as_client():
        async with connect(entrance.node.me.address, forward=True) as mesh:
            await call_from(mesh)

    if is_forwarded:
        await (await cluster.run("script", as_client)).wait()
    else:
        await call_from(entrance.node)
    assert all(max(Counter(names).values()) <= 14 for names in zip(*pages, strict=True))
    assert sum(len(set(page)) == 1 for page in pages) <= 5


@pytest.mark.parametrize("error", [None, LookupError])
async def test_leaving_a_query_only_cancels_the_calls_whose_answers_wait(cluster, error):
    hosts = await cluster.start(3, app)
    await cluster.settled()
    with suppress(LookupError):
        async with hosts[0].node.query("pay", {"seconds": 0}) as answers:
            await anext(answers)
            await trio.sleep(1)
            if error:
                raise error
    assert len(answers.unanswered) == 2
    await cluster.nothing_left()
