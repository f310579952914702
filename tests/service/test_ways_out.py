"""The errors of frequent mistakes name their cause and the way out."""

import pytest

from swimring import ConfigError, HandlerFailed, InvalidRequest, Request, Service

pytestmark = pytest.mark.slow

stock = Service("stock")
counts = stock.own_keys(int, replicas=0)


@stock.on("add")
async def add(request: Request, amount: int = 1) -> None: ...


@pytest.mark.parametrize("has_state", [False, True])
async def test_the_state_of_another_service_is_reached_by_a_call(cluster, has_state):
    shop = Service("shop")
    if has_state:
        shop.own_keys(int, replicas=0)

    @shop.on("peek", once=False)
    async def peek(request: Request) -> int:
        return counts.of(request).state

    (one,) = await cluster.start(1, shop, stock)
    with pytest.raises(HandlerFailed, match=r"a request to the service shop.*Call a handler of stock"):
        await one.node.call(peek, "k")


def test_a_reminder_needs_its_name():
    with pytest.raises(ConfigError, match=r"a decorator without a name.*on_reminder\('renew', once=True\)"):

        @counts.on_reminder
        async def renew(request: Request) -> None: ...


async def test_a_cast_takes_a_message_and_no_handler(cluster):
    (one,) = await cluster.start(1, stock)
    with pytest.raises(InvalidRequest, match="no handler: pass that to call"):
        await one.node.cast(add)
    with pytest.raises(TypeError, match="no handler: pass that to call"):
        await one.node.cast(add, "k", amount=2)
