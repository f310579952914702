"""Nodes that found a cluster together check its default name against the stored rows, as a lone node does."""

import pytest
import trio

from swimring import ConfigError, Request, Service, open_node
from swimring._internal.nested_errors import single_error
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port

pytestmark = pytest.mark.slow

shop, blog, mail = Service("shop"), Service("blog"), Service("mail")
sent = mail.own_keys(int, durable=True)


@mail.on("send", once=True)
async def send(request: Request) -> int:
    sent.of(request).state += 1
    return sent.of(request).state


async def send_once(storage, services, *settings, in_turn=False):
    """Run a node for each of ``settings``, and return the count of sent mails, or the refusal of a node."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in settings]
    to_test, outcomes = trio.open_memory_channel(len(settings))

    async def serve(address, own):
        try:
            async with open_node(*services, listen=address, join=addresses, storage=storage, **own) as node:
                to_test.send_nowait(node)
                await trio.sleep_forever()
        except* ConfigError as refusals:  # the first refusal cancels the other node, which may be refused just then
            to_test.send_nowait(single_error(refusals))

    with trio.fail_after(HANGS):
        async with trio.open_nursery() as nursery:
            for address, own in zip(addresses, settings, strict=True):
                nursery.start_soon(serve, address, own)
                if in_turn:
                    outcome = await outcomes.receive()
            if not in_turn:
                outcome = await outcomes.receive()
            result = str(outcome) if isinstance(outcome, ConfigError) else await outcome.call(send, "ada")
            nursery.cancel_scope.cancel()
    return result


ALONE, PAIR = {"expect": 1}, {"expect": 2}


async def test_a_new_first_service_is_refused_with_expect_and_the_named_flag_keeps_the_rows(tmp_path):
    storage = tmp_path / "mail.sqlite"
    assert await send_once(storage, [mail], ALONE) == 1
    assert "Give --cluster mail to keep them" in await send_once(storage, [blog, mail], PAIR, PAIR)
    named = PAIR | {"cluster": "mail"}
    assert await send_once(storage, [blog, mail], named, named) == 2


async def test_a_second_program_with_a_service_of_the_same_name_has_to_name_its_cluster(tmp_path):
    storage = tmp_path / "mail.sqlite"
    assert await send_once(storage, [shop, mail], ALONE) == 1
    assert "give --cluster blog to go on without them" in await send_once(storage, [blog, mail], PAIR, PAIR)
    named = PAIR | {"cluster": "blog"}
    assert await send_once(storage, [blog, mail], named, named) == 1


async def test_a_node_that_joins_a_running_cluster_is_not_refused(tmp_path):
    storage = tmp_path / "mail.sqlite"
    assert await send_once(storage, [mail], ALONE) == 1
    assert await send_once(storage, [blog, mail], ALONE | {"cluster": "blog"}, PAIR, in_turn=True) == 1
