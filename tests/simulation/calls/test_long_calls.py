"""Calls and streams that take seconds survive a deploy if they have a budget, and else fail with its name."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
import trio

from swimring import CallError, Node, Reply, Request, Service
from swimring.testing import open_sim_cluster, run_simulation

KEYS = [f"k{number}" for number in range(12)]


def slow_service(options: dict[str, Any] | None) -> tuple[Service, Callable[[Node, str, str], Awaitable[None]]]:
    """Return a service, with state if it has ``options``, and a function that makes one kind of call of 4 s."""
    app = Service("agent")
    if options is not None:
        app.own_keys(int, replicas=1, **options)

    @app.on("stream")
    async def stream(request: Request) -> AsyncIterator[int]:
        for number in range(8):
            await trio.sleep(0.5)
            yield number

    @app.on("call")
    async def call(request: Request) -> None:
        await trio.sleep(4)

    @app.on("reply")
    async def reply(request: Request) -> Reply[None]:
        async def words() -> AsyncIterator[bytes]:
            for _ in range(4):
                await trio.sleep(0.5)
                yield b"word"

        await trio.sleep(2)
        return Reply(None, {"words": words()})

    async def make_call(node: Node, kind: str, key: str) -> None:
        if kind == "call":
            await node.call(call, key)
        elif kind == "stream":
            async with node.open(stream, key) as items:
                assert [item async for item in items] == list(range(8))
        else:
            async with node.open(reply, key) as opened:
                words = (await opened.result()).streams["words"]
                assert b"".join([chunk async for chunk in words]) == b"word" * 4

    return app, make_call


def errors_in_a_roll(kind: str, *, seed: int, options: dict[str, Any] | None, **settings: Any) -> list[str]:
    """Make calls while a node drains and returns."""
    (app, make_call), errors = slow_service(options), []

    async def scenario() -> None:
        async def ask(key: str) -> None:
            for _ in range(4):
                try:
                    await make_call(caller.node, kind, key)
                except CallError as error:
                    errors.append(str(error))

        async with open_sim_cluster() as cluster:
            caller, rolled = await cluster.start(2, app, **settings)
            await cluster.settled()
            async with trio.open_nursery() as nursery:
                for key in KEYS:
                    nursery.start_soon(ask, key)
                await trio.sleep(0.5)
                await rolled.drain()
                await rolled.restart()

    run_simulation(scenario, seed=seed)
    return errors


@pytest.mark.quick
@pytest.mark.costly
@pytest.mark.parametrize("kind", ["call", "stream", "reply"])
def test_calls_and_streams_within_their_budget_survive_a_drain_and_a_join(kind: str, seed: int) -> None:
    assert errors_in_a_roll(kind, seed=seed, options={"budget": 10}) == []


@pytest.mark.parametrize("kind", ["call", "stream"])
@pytest.mark.parametrize(
    ("options", "settings", "named"),
    [
        ({}, {}, "unless own_keys is given a budget"),
        ({"budget": 2}, {}, "budget of 2 s"),
        ({"budget": 10}, {"hand_over_within": 1}, "hand_over_within"),
        (None, {}, "drain_within of 2 s"),
    ],
)
def test_a_call_that_is_cut_names_the_limit(
    kind: str, options: dict[str, Any] | None, settings: dict[str, Any], named: str, caplog: pytest.LogCaptureFixture
) -> None:
    errors = errors_in_a_roll(kind, seed=1, options=options, **settings)
    assert errors
    assert all(named in error for error in errors), errors
    assert ("raise hand_over_within" in caplog.text) == bool(settings), "the start warns of a limit below the budget"


@pytest.mark.parametrize("shared", [False, True])
def test_a_follower_does_not_use_the_budget_even_if_it_is_busy(shared: bool) -> None:
    app = Service("s")
    counts = app.own_keys(int, budget=20, replicas=0)

    @app.on("live", idempotent=True, shared=shared)
    async def live(request: Request) -> AsyncIterator[int]:
        async for count in counts.of(request).changes():
            yield count or 0
            await trio.sleep_forever()  # as behind a reader that has stopped

    async def scenario() -> float:
        async with open_sim_cluster() as cluster:
            await cluster.start(2, app)
            [caller] = await cluster.start(1)
            await cluster.settled()
            async with caller.node.open(live, "k") as items:
                await anext(items)
                began = trio.current_time()
                await cluster.owner_of("k").drain()
                return trio.current_time() - began

    assert run_simulation(scenario, seed=1) < 5


def test_the_stream_of_a_reply_has_its_budget_if_the_key_moves_before_it_begins(seed: int) -> None:
    app = Service("files")
    app.own_keys(int, budget=10, replicas=0)

    @app.middleware
    async def audit(request: Request, call_next):
        answer = await call_next(request)
        await trio.sleep(2)
        return answer

    @app.on("download")
    async def download(request: Request) -> Reply[None]:
        return Reply(None, {"head": b"head", "body": b"body"})

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            await cluster.start(2, app)
            [caller] = await cluster.start(1)
            await cluster.settled()
            began = trio.current_time()
            async with caller.node.open(download, "k") as call, trio.open_nursery() as nursery:
                await trio.sleep(0.5)
                nursery.start_soon(cluster.owner_of("k").drain)
                for name, stream in (await call.result()).streams.items():
                    assert b"".join([chunk async for chunk in stream]) == name.encode()
            assert trio.current_time() - began < 10, "the key moves when its streams have ended"

    run_simulation(scenario, seed=seed)


@pytest.mark.parametrize("seconds", [0, 8], ids=["before the move", "late in the move"])
def test_a_reply_that_is_dropped_does_not_cost_the_hand_off(seconds: int, caplog: pytest.LogCaptureFixture) -> None:
    app = Service("files")
    downloads = app.own_keys(int, budget=10, replicas=0)

    @app.middleware
    async def drop_streams(request: Request, call_next):
        return (await call_next(request)).value

    @app.on("download", once=False)
    async def download(request: Request) -> Reply[int]:
        await trio.sleep(seconds)
        downloads.of(request).state += 1
        return Reply(downloads.of(request).state, {"body": b"body"})

    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            await cluster.start(2, app)
            [caller] = await cluster.start(1)
            await cluster.settled()
            message = {"ns": "files", "cmd": "download", "key": "k"}
            async with trio.open_nursery() as nursery:
                nursery.start_soon(caller.node.request, message)
                await trio.sleep(0.5)
                await cluster.owner_of("k").drain()
            assert await caller.node.request(message) == 2

    run_simulation(scenario, seed=1)
    assert "within its budget" not in caplog.text
