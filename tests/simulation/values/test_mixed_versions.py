"""Old and new versions of a program serve one cluster while one is rolled out, and when it is rolled back."""

# Without `from __future__ import annotations`: the handlers are annotated with parameters of the function around them.

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Annotated, Any, NamedTuple

import pytest
import trio

from swimring import KeepUnknown
from swimring.errors import InvalidResult
from swimring.recipes import KeyValue, Message, Sets, Topics
from swimring.service import Endpoint, Request, Service, StreamingEndpoint
from swimring.testing import SimCluster, open_sim_cluster, run_simulation

pytestmark = pytest.mark.costly

KEYS = [f"cart {number}" for number in range(12)]


@dataclass
class OldLine:
    product: str


@dataclass
class OldCart:
    lines: list[OldLine] = field(default_factory=list)


@dataclass
class NewLine:
    product: str
    discount: int = 0


@dataclass
class NewCart:
    lines: list[NewLine] = field(default_factory=list)
    coupon: str | None = None


@dataclass
class OtherCart:
    lines: int


class Carts(NamedTuple):
    """One version of the service, with its handlers."""

    app: Service
    add: Endpoint[[str], Any]
    promote: Endpoint[[], None]
    lines: StreamingEndpoint[[], Any]


def version(cart: type[Any], line: type[Any]) -> Carts:
    """Declare a service whose handlers store, return and yield values of these types."""
    app = Service("carts")
    carts = app.own_keys(cart, replicas=1)

    @app.on("add", once=False)
    async def add(request: Request, product: str) -> cart:  # type: ignore[valid-type]
        own = carts.of(request)
        own.state.lines.append(line(product))
        await own.checkpoint()
        return own.state

    @app.on("promote", once=False)
    async def promote(request: Request) -> None:
        own = carts.of(request)
        own.state.coupon = "half"
        own.state.lines[0].discount = 5
        await own.checkpoint()

    @app.on("lines")
    async def lines(request: Request) -> AsyncIterator[line]:  # type: ignore[valid-type]
        for each in carts.of(request).state.lines:
            yield each

    return Carts(app, add, promote, lines)


OLD, NEW, OTHER = version(OldCart, OldLine), version(NewCart, NewLine), version(OtherCart, OldLine)


async def add_everywhere(cluster: SimCluster, carts: Carts, product: str) -> list[Any]:
    """Add a product to each cart, and check that its items can be read."""
    caller, found = cluster.running[0].node, []
    for key in KEYS:
        with trio.fail_after(20):
            found.append(await caller.call(carts.add, key, product))
            async with caller.open(carts.lines, key) as call:
                assert [line.product async for line in call][-1] == product
    return found


@pytest.mark.parametrize("seed", range(3))
def test_old_code_keeps_the_fields_of_new_code_while_a_version_is_rolled_out_and_back(seed: int) -> None:
    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            old = await cluster.start(2, OLD.app)
            await cluster.settled()
            await add_everywhere(cluster, OLD, "a")
            new = await cluster.start(2, NEW.app)
            await cluster.settled()
            for carts in (OLD, NEW):
                await add_everywhere(cluster, carts, "b")
            promoted = [key for key in KEYS if cluster.owner_of(key) in new]
            assert promoted
            for key in promoted:
                await old[0].node.call(NEW.promote, key)
            for node in new:
                await node.drain()
            await cluster.settled()
            await add_everywhere(cluster, OLD, "c")
            await cluster.start(2, NEW.app)
            for node in old:
                await node.drain()
            await cluster.settled()
            for key, cart in zip(KEYS, await add_everywhere(cluster, NEW, "d"), strict=True):
                assert [line.product for line in cart.lines] == ["a", "b", "b", "c", "d"]
                assert (cart.coupon, cart.lines[0].discount) == (("half", 5) if key in promoted else (None, 0))

    run_simulation(scenario, seed=seed)


def test_a_result_that_does_not_fit_is_a_call_error_that_says_that_the_handler_ran() -> None:
    async def scenario() -> None:
        async with open_sim_cluster() as cluster:
            (node,) = await cluster.start(1, OLD.app)
            await cluster.settled()
            with pytest.raises(InvalidResult, match="carts:add returned a value that does not fit") as caught:
                await node.node.call(OTHER.add, "k", "a")
            assert caught.value.maybe_executed
            assert caught.value.key == "k"

    run_simulation(scenario, seed=1)


@dataclass(frozen=True)
class OldProfile:
    name: str


@dataclass(frozen=True)
class NewProfile:
    name: str
    money: int = 0


class Stores(NamedTuple):
    """One version of services whose callers send what is stored."""

    values: KeyValue[Any]
    tags: Sets[Any]
    news: Topics[Any]
    profiles: Service
    save: Endpoint[[Any], str]


def stores(profile: type[Any]) -> Stores:
    """Declare recipes with values of this type, and a handler that keeps what it does not know."""
    profiles = Service("profiles")

    @profiles.on("save")
    async def save(request: Request, one: Annotated[profile, KeepUnknown]) -> str:  # type: ignore[valid-type]
        name: str = one.name  # type: ignore[attr-defined]
        return name

    return Stores(
        KeyValue("kv", profile, replicas=1),
        Sets("sets", profile, replicas=1),
        Topics("topics", profile),
        profiles,
        save,
    )


def test_old_nodes_take_stored_values_of_new_callers() -> None:
    async def scenario() -> None:
        old, new = stores(OldProfile), stores(NewProfile)
        async with open_sim_cluster() as cluster:
            (first,) = await cluster.start(1, *old[:4])
            (second,) = await cluster.start(1, *new[:4])
            await cluster.settled()
            ada = NewProfile("ada", 5)
            async with old.news.subscribe(first.node, "#") as messages:
                for key in KEYS:
                    await new.values.put(second.node, key, ada)
                    assert await new.values.get(second.node, key) == ada
                    assert await old.values.get(second.node, key) == OldProfile("ada")
                    await new.tags.add(second.node, key, ada)
                    assert await new.tags.contains(second.node, key, ada)
                    await new.news.publish(second.node, key, ada)
                    message = await anext(messages)
                    assert isinstance(message, Message)
                    assert message.payload == OldProfile("ada")
                    assert await second.node.call(new.save, key, ada) == "ada"

    run_simulation(scenario, seed=1)
