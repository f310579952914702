"""A new node that waits for one drain takes the keys at once if the last owner drains too."""

import trio

from swimring import Request, Service

app = Service("counters")
app.own_keys(int, replicas=0)


@app.on("add", once=False)
async def add(request: Request) -> int:
    request.own.state += 1
    return request.own.state


@app.on("relay")
async def relay(request: Request) -> int:
    await trio.sleep(0.5)
    return await request.node.call(add, f"inner {request.key_text}")


async def test_running_handlers_reach_other_keys_within_their_budget(cluster):
    answers = []

    async def call(node, key):
        answers.append(await node.call(relay, key))

    first, second = await cluster.start(2, app)
    await cluster.settled()
    keys = [f"k{number}" for number in range(12)]
    for key in keys:
        await second.node.call(add, key)
    await trio.sleep(2)
    async with trio.open_nursery() as nursery:
        for key in keys:
            nursery.start_soon(call, second.node, key)
        await trio.sleep(0.05)
        nursery.start_soon(first.drain)
        await trio.sleep(0.01)
        [new] = await cluster.start(1, app, gradual=True)
        assert new.node.serving_state.share == 0
        nursery.start_soon(second.drain)
    assert answers == [1] * len(keys)
