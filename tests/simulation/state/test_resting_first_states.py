"""Keys that have drawn defaults and stored nothing rest as bytes, within a bound."""

import gc
import tracemalloc
from dataclasses import dataclass, field
from uuid import UUID, uuid4
from weakref import WeakKeyDictionary

import pydantic
import pytest
import trio

from swimring import Request, Service
from swimring.ownership.activation.open_memory import OPEN_KEY_BYTES
from swimring.service import builtin_api
from swimring.service.keys.round_trips import RoundTrips
from swimring.testing.world.runtime import call_sites
from tests.support.state.between_keys import logged, start
from tests.support.suite.tiers import all_but_first

MEMORY = 140_000
"""Enough for 45 open keys. Seven eighths of it hold 350 first states."""


@dataclass
class Session:
    token: UUID = field(default_factory=uuid4)


class Sessions:
    def __init__(self, name="sessions", kind=Session, **options):
        app = self.app = Service(name)
        sessions = app.own_keys(kind, replicas=0, **options)

        @app.on("token", idempotent=True)
        async def token(request: Request) -> UUID:
            return sessions.of(request).state.token

        @app.on("keep", once=True)
        async def keep(request: Request) -> UUID:
            return sessions.of(request).state.token

        @app.on("delete")
        async def delete(request: Request) -> None:
            await sessions.of(request).delete()

        self.token, self.keep, self.delete = token, keep, delete

    async def tokens(self, node, count):
        return [await node.call(self.token, f"k{number}") for number in range(count)]


def open_bytes(node):
    return node.ownership_statistics().scopes * OPEN_KEY_BYTES


def resting_bytes(node):
    return node.ownership._leases.first_states.size


async def test_a_resting_key_keeps_its_defaults_and_is_no_stored_key(cluster):
    sessions = Sessions()
    node = await start(cluster, 1, sessions.app, state_memory=MEMORY)
    tokens = await sessions.tokens(node, 100)
    assert open_bytes(node) < MEMORY
    assert await sessions.tokens(node, 100) == tokens
    assert await node.call(sessions.keep, "k0") == tokens[0]
    assert (await node.call(builtin_api.collect_keys, None, "sessions", b"", b"")).keys == [b"k0"]


async def test_open_keys_close_before_a_default_is_dropped(cluster, caplog):
    sessions = Sessions()
    node = await start(cluster, 1, sessions.app, state_memory=MEMORY)
    tokens = await sessions.tokens(node, 330)
    await trio.sleep(2)
    assert resting_bytes(node) > MEMORY * 3 / 4
    assert resting_bytes(node) + open_bytes(node) <= MEMORY
    assert await sessions.tokens(node, 330) == tokens
    assert not any("have lost" in line for line in logged(caplog, "key.crowded"))


async def test_look_ups_drop_only_the_oldest_of_the_largest_service_and_refuse_no_write(cluster):
    few, many = Sessions("few"), Sessions("many")
    node = await start(cluster, 1, few.app, many.app, state_memory=MEMORY)
    of_few = await few.tokens(node, 60)
    of_many = await many.tokens(node, 500)
    await trio.sleep(1)
    assert resting_bytes(node) <= MEMORY * 7 / 8
    assert resting_bytes(node) + open_bytes(node) <= MEMORY
    assert await node.call(many.token, "k420") == of_many[420]
    assert await node.call(many.keep, "k0") != of_many[0]
    assert await few.tokens(node, 60) == of_few


@pytest.mark.slow
@pytest.mark.parametrize("is_durable", all_but_first(pytest.mark.release, [False, True]))
async def test_the_real_bytes_of_the_states_of_unknown_keys_stay_within_state_memory(cluster, is_durable, monkeypatch):
    # The simulation's table of tasks also has those of earlier tests. A resize would make it count as three states.
    monkeypatch.setattr(call_sites, "_started_by", WeakKeyDictionary())
    # The simulation would also keep a sample of these states for its strict comparison.
    monkeypatch.setattr(RoundTrips, "sample", lambda *_arguments: None)

    @dataclass
    class LargeSession(Session):  # its size tells its memory from the simulation's own records of the calls
        salt: bytes = field(default_factory=lambda: uuid4().bytes * 3_000)

    state_memory = 4_000_000
    sessions = Sessions(kind=LargeSession, durable=is_durable)
    node = await start(cluster, 1, sessions.app, state_memory=state_memory)
    await node.call(sessions.token, "first")
    tracemalloc.start()
    try:
        await sessions.tokens(node, 250)  # their states take 12 MB
        await trio.sleep(2)
        gc.collect()
        held = sum(trace.size for trace in tracemalloc.take_snapshot().traces if trace.size >= 48_000)
    finally:
        tracemalloc.stop()
    assert 0 < held <= state_memory


async def test_first_states_that_are_dropped_at_the_bound_are_logged(cluster, caplog):
    sessions = Sessions()
    node = await start(cluster, 1, sessions.app, state_memory=MEMORY)
    for keys, lines in [(100, 0), (500, 1), (500, 1)]:
        await sessions.tokens(node, keys)
        await trio.sleep(2)
        assert sum("of sessions have lost" in line for line in logged(caplog, "key.crowded")) == lines


@pytest.mark.parametrize("option", ["idle", "forget_after"])
async def test_a_first_state_ends_when_its_key_would_have(cluster, option):
    sessions = Sessions(**{option: 10})
    node = await start(cluster, 1, sessions.app, state_memory=MEMORY)
    tokens = await sessions.tokens(node, 60)
    await trio.sleep(8)
    assert resting_bytes(node)
    await trio.sleep(4)
    assert not resting_bytes(node)
    assert await node.call(sessions.token, "k0") != tokens[0]


async def test_a_first_state_ends_with_a_deletion_by_a_handler_or_an_operator(cluster):
    sessions = Sessions()
    node = await start(cluster, 1, sessions.app, state_memory=MEMORY)
    tokens = await sessions.tokens(node, 60)
    await node.call(sessions.delete, "k0")
    await node.call(builtin_api.write_state, None, "sessions", b"k1", state=b"", reminders=[], replace=True)
    assert [token in tokens for token in await sessions.tokens(node, 3)] == [False, False, True]


async def test_a_first_state_does_not_come_back_with_a_key_that_has_moved(cluster):
    sessions = Sessions(idle=600)
    node = await start(cluster, 1, sessions.app, state_memory=MEMORY)
    tokens = await sessions.tokens(node, 60)
    await start(cluster, 1, sessions.app)
    stayed = [cluster.owner_of(f"k{number}", service="sessions").name == node.name for number in range(10)]
    await cluster.running[1].drain()
    assert set(stayed) == {False, True}
    assert [token in tokens for token in await sessions.tokens(node, 10)] == stayed


async def test_keys_with_an_initial_function_stay_open_and_are_logged(cluster, caplog):
    sessions = Sessions(initial=lambda _key: Session())
    node = await start(cluster, 1, sessions.app, state_memory=MEMORY)
    await sessions.tokens(node, 30)
    assert not logged(caplog, "key.crowded")
    assert await sessions.tokens(node, 60) == await sessions.tokens(node, 60)
    assert open_bytes(node) > MEMORY
    [line] = logged(caplog, "key.crowded")
    assert "idle=" in line


@dataclass
class Unstored:
    id: UUID = field(default_factory=uuid4)

    def __post_init__(self):
        self.token = uuid4()


@dataclass(slots=True)
class Nested:
    parts: list[Unstored] = field(default_factory=lambda: [Unstored()])

    @property
    def token(self):
        return self.parts[0].token


class Model(pydantic.BaseModel):
    token: UUID = pydantic.Field(default_factory=uuid4)
    tags: set[str] = set()
    _secret: UUID = pydantic.PrivateAttr(default_factory=uuid4)


@pytest.mark.parametrize(("kind", "rests"), [(Unstored, False), (Nested, False), (Model, True)])
@pytest.mark.loses_data_on_purpose
async def test_a_first_state_rests_only_if_it_loses_no_attribute(cluster, kind, rests):
    sessions = Sessions(kind=kind)
    node = await start(cluster, 1, sessions.app, state_memory=MEMORY)
    assert await sessions.tokens(node, 60) == await sessions.tokens(node, 60)
    assert bool(resting_bytes(node)) == rests
