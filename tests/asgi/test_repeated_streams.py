"""An event stream does not repeat a handler that is not idempotent. Live pages go on."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from fastapi import FastAPI

from swimring import Request, Service, asgi
from swimring.asgi.program_state import publish
from swimring.calls.streams.byte_stream import SessionStream
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK
from tests.support.web.asgi_program import RunningProgram, read_event

pytestmark = pytest.mark.slow

app = Service("chat")
chats = app.own_keys(int, durable=True)
lines = chats.records("lines", str)
runs = Counter()


async def answer(request: Request, silence: float = 0) -> AsyncIterator[str]:
    runs[request.key_text] += 1
    await trio.sleep(silence)
    for _ in range(10):
        yield "token"
        await trio.sleep(1)


app.on("ask")(answer)
app.on("feed", shared=True)(answer)
app.on("report", idempotent=True)(answer)


@app.on("fail")
async def fail(request: Request) -> AsyncIterator[str]:
    runs[request.key_text] += 1
    raise RuntimeError("the model has refused")
    yield


@app.on("peek")
async def peek(request: Request) -> None:
    chats.of(request).changes()


@app.on("consult")
async def consult(request: Request) -> AsyncIterator[str]:
    runs[request.key_text] += 1
    for number in range(8):  # some of these keys are on this node
        await request.node.call(peek, f"other {number}")
    yield "token"
    await trio.sleep(10)


@app.on("post", once=True)
async def post(request: Request) -> None:
    chats.of(request).state += 1
    lines.of(request).append("late")


@app.on("view", shared=True)
@app.on("watch")
async def watch(request: Request, greets: bool = False) -> AsyncIterator[str]:
    if greets:
        yield "hello"
        await trio.sleep(0.5)
    async for count in chats.of(request).changes():
        if count:
            yield "late"


@app.on("log")
async def log(request: Request) -> AsyncIterator[str]:
    yield "hello"
    await trio.sleep(0.5)
    async for record in lines.of(request).follow():
        yield record.value


@app.on("poll")
async def poll(request: Request) -> AsyncIterator[str]:
    own = chats.of(request)
    own.changes()
    while True:
        yield "late" if own.view else "early"
        await trio.sleep(1)


web = FastAPI()
web.include_router(asgi.routes(app, any_key=True))


class Page:
    """Reads a stream as `live.js` does, which sees an id only in an event, and ignores an empty one."""

    def __init__(self, program, url):
        self.program, self.url = program, url
        self.events, self.last_id = [], ""
        self.connection = trio.CancelScope()

    async def run(self):
        while self.last_id != "end":
            headers = {"accept": "text/event-stream", "last_event_id": self.last_id}
            with trio.CancelScope() as self.connection:
                async with self.program.connect("GET", self.url, **headers) as stream:
                    while (event := await stream.event()) is not None:
                        self.events.append(event)
                        self.last_id = event.id or self.last_id
            await trio.sleep(1)

    def data_of(self, name):
        return [event.data for event in self.events if event.name == name]


@asynccontextmanager
async def open_door(*, is_owner=False):
    runs.clear()
    async with open_sim_cluster() as cluster:
        nodes = await cluster.start(1 if is_owner else 2, app, profile=QUICK)
        [door] = nodes if is_owner else await cluster.start(1, profile=QUICK)
        await cluster.settled()
        with trio.fail_after(120):
            async with publish(None, door.node) as state:
                yield cluster, door.node, RunningProgram(web, state)


async def read_across(trouble, *urls):
    """Return a page for each URL, after `trouble` and a later write to its key."""
    async with open_door() as (cluster, door, program), trio.open_nursery() as nursery:
        owner = cluster.owner_of("a", app)
        keys = (key for key in map(str, range(1000)) if cluster.owner_of(key, app) is owner)
        chosen = [next(keys) for _ in urls]
        pages = [Page(program, url.format(key)) for url, key in zip(urls, chosen, strict=True)]
        for page in pages:
            nursery.start_soon(page.run)
        await trio.sleep(2)
        if trouble == "deploy":
            await owner.drain()
        elif trouble == "crash":
            owner.crash()
        else:
            for page in pages:
                page.connection.cancel()
        await trio.sleep(25)
        for key in chosen:
            with trio.move_on_after(1):
                await door.call(post, key)
        await trio.sleep(2)
        nursery.cancel_scope.cancel()
    return [(page, runs[key]) for page, key in zip(pages, chosen, strict=True)]


each_trouble = pytest.mark.parametrize("trouble", ["deploy", "crash", "network"])


@each_trouble
def test_a_handler_runs_again_only_if_it_is_idempotent(trouble, seed):
    asking = "/chat/ask?key={}", "/chat/ask?key={}&silence=5", "/chat/consult?key={}", "/chat/feed?key={}"
    *pages, (report, report_runs) = run_simulation(read_across, trouble, *asking, "/chat/report?key={}", seed=seed)
    for page, count in pages:
        assert count == 1, page.url
        assert page.events[-1].name == "problem", page.url
        assert page.events[-1].data["maybe_executed"]
        assert page.last_id == "end"
    assert report_runs == 2
    assert report.events[-1].name == "end"


@each_trouble
def test_a_handler_that_follows_its_key_goes_on(trouble, seed):
    urls = "/chat/watch?key={}", "/chat/watch?key={}&greets=true", "/chat/log?key={}", "/chat/poll?key={}"
    for page, _ in run_simulation(read_across, trouble, *urls, "/chat/view?key={}", seed=seed):
        assert page.data_of("message")[-1] == "late", page.url
        assert not page.data_of("reset")
        assert page.last_id != "end"


def test_a_notice_that_has_found_no_credit_goes_ahead_of_the_next_item(monkeypatch, seed):
    monkeypatch.setattr(SessionStream, "_send_nowait", lambda _stream, _data: False)
    [(page, _)] = run_simulation(read_across, "crash", "/chat/poll?key={}", seed=seed)
    assert page.data_of("message")[-1] == "late"


def test_a_call_without_a_key_runs_once_and_the_log_names_the_remedy(seed, caplog):
    feeds, began = Service("feeds"), []

    @feeds.on("ticks")
    async def ticks(request: Request) -> AsyncIterator[int]:
        began.append(True)
        yield 1
        await trio.sleep_forever()

    async def read():
        site = FastAPI()
        site.include_router(asgi.routes(ticks, any_key=True))
        async with open_sim_cluster() as cluster:
            [one] = await cluster.start(1, feeds)
            async with publish(None, one.node) as state, trio.open_nursery() as nursery:
                page = Page(RunningProgram(site, state), "/feeds/ticks")
                nursery.start_soon(page.run)
                await trio.sleep(5)
                assert page.data_of("message") == [1]
                page.connection.cancel()
                await trio.sleep(5)
                assert page.last_id == "end"

    run_simulation(read, seed=seed)
    assert len(began) == 1
    assert "feeds:ticks, which does not run again. If that is safe, add idempotent=True" in caplog.text


def test_each_of_several_keys_runs_once(seed):
    [(page, count)] = run_simulation(read_across, "network", "/chat/ask?key={}&key=b", seed=seed)
    assert (count, runs["b"]) == (1, 1)
    assert len({problem["key"] for problem in page.data_of("problem")}) == 2
    assert page.last_id == "end"


@pytest.mark.crashes_on_purpose
@pytest.mark.parametrize("is_owner", [False, True])
def test_a_handler_that_fails_at_once_is_not_called_again(is_owner, seed):
    async def read():
        async with open_door(is_owner=is_owner) as (_, _, program):
            page = Page(program, "/chat/fail?key=a")
            await page.run()
            return page

    page = run_simulation(read, seed=seed)
    assert [problem["status"] for problem in page.data_of("problem")] == [500]
    assert runs["a"] == 1


def test_a_reader_that_is_no_event_source_gets_the_id_without_further_data(seed):
    async def read():
        async with open_door(is_owner=True) as (_, _, program):
            first = await program.fetch("GET", "/chat/ask?key=a")
            [mark] = [block for block in first.body.decode().split("\n\n") if block.startswith("id: ")]
            assert read_event(mark) is None
            return first, await program.fetch("GET", f"/chat/ask?key=a&last_event_id={mark.removeprefix('id: ')}")

    first, again = run_simulation(read, seed=seed)
    assert [event.name for event in first.events] == [*["message"] * 10, "end"]
    assert [(event.name, event.id) for event in again.events] == [("problem", "end")]
    assert runs["a"] == 1
