"""Pages that follow one key share one call, if the handler declares snapshots."""

import json
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import trio

from swimring import Channel, ConfigError, Request, Service, asgi
from swimring.asgi.generated_routes import shared_streams
from swimring.recipes import KeyValue
from tests.support.simulation.simulated_nodes import simulated
from tests.support.web.asgi_program import Event, running_program
from tests.support.web.web_shop import program_of, signed_in

pytestmark = [pytest.mark.slow, pytest.mark.loses_data_on_purpose]  # some routes are open on purpose


class Board:
    """A service that counts the running calls of its handlers."""

    def __init__(self, **options):
        self.service, self.running, self.begun = Service("board"), Counter(), 0
        self.lag = dict[int, float]()
        """Seconds by which a call, counted from 1, is late for each further state."""
        texts = self.service.own_keys(str, replicas=0)

        @self.service.on("put", once=True)
        async def put(request: Request, text: str) -> None:
            texts.of(request).state = text

        @self.service.on("watch", idempotent=True, **({"snapshots": True} | options))
        async def watch(request: Request, user: str = "", suffix: int | bool = 0) -> AsyncIterator[str]:
            self.running[request.key] += 1
            number = self.begun = self.begun + 1
            last = None
            try:
                async for text in texts.of(request).changes():
                    if text == "end":
                        return
                    if text == "secret":
                        raise PermissionError(text)
                    if (item := f"{user}{text or ''}{suffix or ''}") != last:
                        yield (last := item)
                    await trio.sleep(self.lag.get(number, 0))
            finally:
                self.running[request.key] -= 1


class Pages:
    def __init__(self, web, stack):
        self.web, self._stack = web, stack

    async def open(self, query="key=k", count=1, path="board", **headers):
        url = f"/api/{path}/watch?{query}"
        return [await self._stack.enter_async_context(self.web.connect("GET", url, **headers)) for _ in range(count)]

    async def put(self, text, key="k"):
        assert (await self.web.post(f"/api/board/put?key={key}", {"text": text})).status == 200


@asynccontextmanager
async def served(network, *services, given=None, **settings):
    lifespan = asgi.lifespan(*services, cluster="test", network=network.at("a"), host=network.host("a"), **settings)
    async with running_program(program_of(lifespan, *services, given=given)) as web:
        with trio.fail_after(120):
            async with AsyncExitStack() as stack:
                yield Pages(web, stack)


async def next_of(pages):
    """Return the next item of each page, and let the calls that are not needed end."""
    found = [(await page.event()).data for page in pages]
    await trio.sleep(0.1)
    return found


@simulated
async def test_pages_share_one_call_and_one_encoded_event_until_the_last_has_left(network):
    board = Board()
    async with served(network, board.service) as site:
        async with AsyncExitStack() as stack:
            pages = await Pages(site.web, stack).open(count=20)
            assert (await next_of(pages), board.running["k"]) == ([""] * 20, 1)
            await site.put("tea")
            events = [(await page.messages.receive())["body"] for page in pages]
            assert (events[0], len(set(map(id, events)))) == (b'data: "tea"\n\n', 1)
            assert (await next_of(await Pages(site.web, stack).open()), board.running["k"]) == (["tea"], 1)
        await trio.sleep(0.1)
        assert board.running["k"] == 0


@simulated
async def test_a_page_that_is_alone_makes_one_call(network):
    board = Board()
    async with served(network, board.service) as site:
        pages = await site.open()
        await next_of(pages)
        await site.put("tea")
        assert (await next_of(pages), board.begun) == (["tea"], 1)


@pytest.mark.parametrize("options", [{"snapshots": False}, {"snapshots": False, "shared": True}])
@simulated
async def test_without_the_option_each_page_has_its_own_call(network, options):
    board = Board(**options)
    async with served(network, board.service) as site:
        await next_of(await site.open(count=3))
        assert board.running["k"] == 3


@simulated
async def test_pages_share_only_if_key_and_fields_are_equal_also_given_ones(network):
    board = Board()
    async with served(network, board.service, given={"user": signed_in}) as site:
        kinds = [("key=k", "ada"), ("key=k", "bob"), ("key=k&suffix=1", "ada"), ("key=k&suffix=true", "ada")]
        pages = [page for query, user in [*kinds, ("key=l", "ada")] for page in await site.open(query, 2, x_user=user)]
        await next_of(pages)
        assert board.running == {"k": 4, "l": 1}
        await site.put("-")
        assert await next_of(pages[:8]) == [item for item in ("ada-", "bob-", "ada-1", "ada-True") for _ in "12"]


@simulated
async def test_pages_with_several_keys_share_each_of_them(network):
    board = Board()
    async with served(network, board.service) as site:
        [both], [one] = await site.open("key=k&key=l"), await site.open()
        await next_of([both, both, one])
        await site.put("tea")
        assert [await both.event(), await one.event()] == [Event("key:k", "tea"), Event("message", "tea")]
        assert board.running == {"k": 1, "l": 1}


@pytest.mark.parametrize("where", ["service", "node"])
@simulated
async def test_behind_middleware_each_page_keeps_its_own_call(network, where):
    board, passed = Board(), []

    async def audit(request, call_next):
        passed.append(request.key)
        return await call_next(request)

    if where == "service":
        board.service.middleware(audit)
    async with served(network, board.service, middleware=[audit] * (where == "node")) as site:
        await next_of(await site.open(count=3))
        assert (board.running["k"], passed) == (3, ["k"] * 3)


@simulated
async def test_a_slow_page_delays_no_other_and_then_gets_the_newest_state(network):
    board = Board()
    async with served(network, board.service) as site:
        slow, *others = pages = await site.open(count=3)
        await next_of(pages)
        for text in "abcde":
            await site.put(text)
            assert await next_of(others) == [text] * 2
        assert await next_of([slow, slow]) == ["a", "e"]


async def join_a_call_that_lags(network, later_texts):
    """Return what a page sees that opens while the shared call is behind."""
    board, seen = Board(), []
    board.lag[3] = 5
    async with served(network, board.service) as site:
        await site.put("a")
        await next_of(await site.open(count=2))
        await site.put("b")
        [page] = await site.open()
        seen += await next_of([page])
        for text in later_texts:
            await site.put(text)
        with trio.move_on_after(12):
            while True:
                seen += await next_of([page])
    return seen


@pytest.mark.parametrize("later_texts", ["", "a"])
@simulated
async def test_a_page_neither_goes_back_nor_is_stuck_behind_a_shared_call_that_lags(network, later_texts):
    assert await join_a_call_that_lags(network, later_texts) == ["b", *later_texts]


@simulated
async def test_planted_bug_a_page_joins_at_once(network, monkeypatch):
    monkeypatch.setattr(shared_streams._SharedStream, "_has_reached", lambda self, seen: bool(self.event))
    assert await join_a_call_that_lags(network, "") == ["b", "a", "b"]


@pytest.mark.parametrize(("text", "name"), [("end", "end"), ("secret", "problem")])
@simulated
async def test_each_page_gets_the_end_or_the_error_of_the_shared_call(network, text, name):
    board = Board()
    async with served(network, board.service) as site:
        pages = await site.open(count=3)
        await next_of(pages)
        await site.put(text)
        assert [(await page.event())[::2] for page in pages] == [(name, "end")] * 3
        await site.put("again")
        assert (await next_of(await site.open(count=2)), board.running["k"]) == (["again"] * 2, 1)


@simulated
async def test_the_watch_of_a_store_is_shared(network):
    async with served(network, KeyValue("prices", int, replicas=1)) as site:
        pages = await site.open(count=3, path="prices")
        await next_of(pages)
        await site.web.post("/api/prices/put?key=k", {"value": 7})
        events = [(await page.messages.receive())["body"] for page in pages]
        assert (json.loads(events[0][5:]), len(set(map(id, events)))) == (7, 1)


def test_the_option_is_refused_where_pages_cannot_share():
    async def resumed(request: Request, last_event_id: str = "") -> AsyncIterator[int]:
        yield 1

    async def single(request: Request) -> None: ...

    async def talk(channel: Channel[str, str]) -> None: ...

    for function, text in [(resumed, "last_event_id"), (single, "does not yield"), (talk, "does not yield")]:
        with pytest.raises(ConfigError, match=text):
            Service("odd").on("watch", snapshots=True)(function)
