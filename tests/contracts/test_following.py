"""What a caller may rely on when it follows a handler: one suite for a node, and for the client on each event loop."""

from __future__ import annotations

from typing import Any

import pytest

from swimring.errors import InvalidRequest
from tests.support.calls.contract_service import TooMuch, breaking, count, echo, forever, raise_level, watch

from .test_calling import anyio_backend, cluster, entered, side

__all__ = ["anyio_backend", "cluster", "side"]

pytestmark = [pytest.mark.slow, pytest.mark.anyio]


@pytest.fixture
def key(side: str, request: pytest.FixtureRequest) -> str:
    """A key with state, of this test alone."""
    return f"level {side}-{request.node.name}"


async def test_a_follower_gets_the_state_and_its_changes(side: str, cluster: tuple[str, str], key: str) -> None:
    async with entered(side, cluster) as caller, caller.follow(watch, key) as levels:
        assert await anext(levels) is None
        for level in (5, 7):
            await caller.call(raise_level, key, level)
            assert await anext(levels) == level


async def test_a_follower_goes_on_when_its_connection_breaks(side: str, cluster: tuple[str, str], key: str) -> None:
    async with entered(side, cluster) as caller, caller.follow(watch, key) as levels:
        await caller.call(raise_level, key, 1)
        while await anext(levels) != 1:
            pass
        for level in (2, 3):
            await caller.cast({"ns": "contract", "cmd": "cut", "key": key})
            await caller.within(20).request({"ns": "contract", "cmd": "where", "key": key}, idempotent=True)
            await caller.call(raise_level, key, level)
            assert await anext(levels) == level, "the state before the break is not repeated"
        assert levels.gaps == 0


async def test_a_follower_counts_a_gap_where_items_have_no_version(
    side: str, cluster: tuple[str, str], key: str
) -> None:
    async with entered(side, cluster) as caller, caller.follow(forever, f"no {key}") as items:
        assert await anext(items) == 1
        assert items.gaps == 0
        await caller.cast({"ns": "contract", "cmd": "cut", "key": f"no {key}"})
        assert await anext(items) == 1
        assert items.gaps == 1


async def test_following_ends_with_the_handler(side: str, cluster: tuple[str, str], key: str) -> None:
    async with entered(side, cluster) as caller:
        async with caller.follow(count, key, 3) as updates:
            assert [update.number async for update in updates] == [0, 1, 2]
        numbers = list[int]()
        with pytest.raises(TooMuch):
            async with caller.follow(breaking, key, 2) as items:
                async for number in items:
                    numbers.append(number)
        assert numbers == [0, 1]


async def test_only_a_handler_that_yields_can_be_followed(side: str, cluster: tuple[str, str], key: str) -> None:
    async with entered(side, cluster) as caller:
        endpoint: Any = echo
        with pytest.raises(InvalidRequest, match="only a handler that yields"):
            caller.follow(endpoint, key, b"x")
