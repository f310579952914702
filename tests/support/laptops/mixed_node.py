"""One of two nodes on different systems. The argument is ``guest``, or the platform that the guest has to have."""

import sys

import trio

from swimring import Request, Service, open_node
from tests.support.suite.hanging import HANGS

app = Service("visits")
visits = app.own_keys(int, replicas=0)


@app.on("visit", once=True)
async def visit(request: Request) -> tuple[int, str]:
    visits.of(request).state += 1
    return visits.of(request).state, sys.platform


async def visit_all(caller):
    return {await caller.call(visit, f"k{number}") for number in range(50)}


async def guest():
    async with open_node(app, name="guest"):
        await trio.sleep_forever()


async def host(other):
    with trio.fail_after(HANGS):
        async with open_node(name="caller", cluster=app.name) as caller:
            await caller.wait_ring(app, nodes=1)
            assert await visit_all(caller) == {(1, other)}
            async with open_node(app, name="host") as node:
                await node._wiring.settling.wait_full()
                assert await visit_all(node) == {(2, other), (2, sys.platform)}
            assert await visit_all(caller) == {(3, other)}


if __name__ == "__main__":
    if sys.argv[1] == "guest":
        trio.run(guest)
    else:
        trio.run(host, sys.argv[1])
