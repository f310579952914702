"""More clients than the usual limit of open files allows."""

from __future__ import annotations

import resource

import trio

from swimring.identity import Address, NodeId
from swimring.mux import Limits, Session
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import started

CLIENTS = 1_100


async def test_a_node_serves_more_clients_than_the_usual_limit_of_descriptors() -> None:
    own, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 4 * CLIENTS), hard))
    usual = ("sh", "-c", 'ulimit -S -n 1024; exec "$@"', "sh")
    arguments = ("run", "tests.support.calls.contract_service:app", "--listen", "127.0.0.1:0", "--admin", "off")
    greeted = 0

    async def greet(number: int, address: Address, *, task_status: trio.TaskStatus[None]) -> None:
        nonlocal greeted
        session = Session(me=NodeId(f"c{number}", 1), cluster=None, limits=Limits(), dialled=True, client=True)
        stream = await trio.open_tcp_stream(address.host, address.port)
        async with stream:
            await stream.send_all(session.bytes_to_send())
            while session.peer is None:
                session.receive(await stream.receive_some())
            greeted += 1
            task_status.started()
            await trio.sleep_forever()

    try:
        with trio.fail_after(HANGS):
            async with started(*arguments, prefix=usual) as node, trio.open_nursery() as nursery:
                address = Address.parse(await node.wait_address())
                for number in range(CLIENTS):
                    await nursery.start(greet, number, address)
                assert greeted == CLIENTS
                nursery.cancel_scope.cancel()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (own, hard))
