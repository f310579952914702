"""The rate of a stream beside others, and the wait of a call beside a stream, in virtual time."""

import trio

from tests.support.calls.stream_pairs import WINDOW, read_all, with_pairs

MIB = 1 << 20


@with_pairs
async def test_a_stream_keeps_its_rate_beside_fourteen_that_are_not_read(pairs):
    async def seconds_of_upload():
        began = trio.current_time()
        _near, far = await pairs.stream(bytes(12 * MIB))
        await read_all(far)
        return trio.current_time() - began

    pairs.cluster.network.stream_buffer = 4 * MIB
    await pairs.caller.call(pairs.echo, "key", b"dials")
    alone = await seconds_of_upload()
    assert alone < 0.08  # about a window for each round trip
    for _ in range(14):
        await pairs.stream(bytes(2 * WINDOW))
    await trio.sleep(1)
    assert await seconds_of_upload() <= 1.1 * alone


@with_pairs
async def test_on_a_slow_link_a_call_waits_behind_one_small_write_of_an_upload(pairs):
    rate = 20e6 / 8
    buffer = pairs.cluster.network.stream_buffer = 64 * 1024
    waits = []
    with pairs.cluster.bandwidth(rate):
        _near, far = await pairs.stream(bytes(6 * MIB))
        pairs.nursery.start_soon(read_all, far)
        for _ in range(20):
            await trio.sleep(0.013)
            began = trio.current_time()
            await pairs.caller.call(pairs.echo, "key", b"small")
            waits.append(trio.current_time() - began)
    assert buffer / rate < max(waits) < (buffer + 64 * 1024) / rate + 0.01
