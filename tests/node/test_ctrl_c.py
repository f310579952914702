"""A Ctrl-C belongs to the program: a busy node stops as an idle one does, and the program's own handlers work."""

from __future__ import annotations

import queue
import signal

import pytest
import trio

from swimring import Instrument, Request, Service, open_node
from tests.support.suite.hanging import HANGS

KEYS = range(20)

app = Service("counters")
counts = app.own_keys(int, replicas=0)


@pytest.fixture(autouse=True)
def pythons_handler():
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell starts background jobs without it
    yield
    after = signal.signal(signal.SIGINT, before)
    assert after is signal.default_int_handler


async def press():
    signal.raise_signal(signal.SIGINT)


@app.on("add", once=False)
async def add(request: Request) -> int:
    counts.of(request).state += 1
    return counts.of(request).state


@app.on("press")
async def press_in_handler(request: Request) -> None:
    await press()


@app.on("press_in_child")
async def press_in_child(request: Request) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(press)


@app.on("block")
async def block(request: Request) -> int:
    for presses in range(1, 5):
        try:
            await press()
        except KeyboardInterrupt:
            return presses
    return 0


@app.on("press_twice")
async def press_twice(request: Request) -> None:
    await press()
    await press()


def run_as_guest(main):
    callbacks = queue.SimpleQueue()
    outcomes = []
    trio.lowlevel.start_guest_run(main, run_sync_soon_threadsafe=callbacks.put, done_callback=outcomes.append)
    while not outcomes:
        callbacks.get()()
    return outcomes[0].unwrap()


def lone_node(**settings):
    return open_node(app, **{"listen": "127.0.0.1:0", "join": [], "gradual": False, **settings})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "run"), [("press", trio.run), ("press_in_child", trio.run), ("press", run_as_guest)]
)
def test_a_node_hands_off_its_states_after_a_ctrl_c_in_a_handler(command, run):
    async def serve_other(task_status):
        async with lone_node() as other:
            task_status.started(other)
            await trio.sleep_forever()

    async def serve_until_interrupted(other, nursery):
        async with lone_node(name="stopped", join=[str(other.me.address)]):
            await other.wait_ring(nodes=2)
            for key in KEYS:
                await other.call(add, key)
            nursery.start_soon(other.peer("stopped").cast, {"ns": "counters", "cmd": command})
            await trio.sleep_forever()

    async def main():
        async with trio.open_nursery() as nursery:
            other = await nursery.start(serve_other)
            with pytest.raises(KeyboardInterrupt):
                await serve_until_interrupted(other, nursery)
            assert {await other.call(add, key) for key in KEYS} == {2}
            nursery.cancel_scope.cancel()

    run(main)


def test_a_node_recognises_and_wraps_trios_handler():
    """If Trio moves its handler to another module, a node takes it for the program's, and defers no Ctrl-C."""

    async def main():
        trios_handler = signal.getsignal(signal.SIGINT)
        assert trios_handler is not signal.default_int_handler
        async with lone_node():
            assert signal.getsignal(signal.SIGINT) is not trios_handler

    trio.run(main)


def test_the_programs_own_code_gets_a_ctrl_c_in_place():
    async def main():
        async with lone_node():
            with pytest.raises(KeyboardInterrupt):
                await press()
            await trio.lowlevel.checkpoint()

    trio.run(main)


def test_a_plain_function_of_the_node_lets_a_ctrl_c_end_a_loop_that_never_awaits():
    async def main():
        async with lone_node() as node:
            node.add_report("press", lambda _of: signal.raise_signal(signal.SIGINT))
            with pytest.raises(KeyboardInterrupt):
                node.report(["press"], {})
            assert await node.call(add, "key") == 1

    trio.run(main)


def test_a_generator_of_the_node_lets_a_ctrl_c_end_a_loop_that_never_awaits():
    class Pressing(Instrument):
        traced = True

        def span_started(self, _span):
            signal.raise_signal(signal.SIGINT)

    async def main():
        async with lone_node() as node:
            with node.observed_by(Pressing()), pytest.raises(KeyboardInterrupt), node.span("report", "row"):
                pass
            assert await node.call(add, "key") == 1

    trio.run(main)


def test_a_coroutine_of_the_node_finishes_its_step_before_a_ctrl_c():
    finished = []

    class Pressing(dict):
        def items(self):
            signal.raise_signal(signal.SIGINT)
            finished.append(True)
            return super().items()

    async def main():
        async with lone_node() as node:
            await node.update(tags=Pressing(a="b"))
            await trio.sleep(HANGS)

    with pytest.raises(KeyboardInterrupt):
        trio.run(main)
    assert finished


def test_a_handler_that_blocks_the_loop_gets_the_second_ctrl_c_and_the_main_task_none():
    async def main():
        async with lone_node() as node:
            return await node.call(block, "key")

    assert trio.run(main) == 2


@pytest.mark.crashes_on_purpose
def test_a_second_ctrl_c_that_a_handler_does_not_catch_ends_the_node():
    async def main():
        with trio.fail_after(HANGS):
            async with lone_node() as node:
                await node.call(press_twice, "key")

    with pytest.raises(KeyboardInterrupt):
        trio.run(main)


def test_the_programs_own_handler_is_left_alone():
    caught = []

    async def main():
        trios = signal.signal(signal.SIGINT, lambda number, _frame: caught.append(number))
        async with lone_node() as node:
            await node.call(press_in_handler, "key")
        signal.signal(signal.SIGINT, trios)

    trio.run(main)
    assert caught == [signal.SIGINT]


def test_a_receiver_of_the_program_may_outlast_the_node():
    async def receive(task_status):
        with trio.open_signal_receiver(signal.SIGINT) as signals:
            task_status.started()
            await anext(signals)

    async def main():
        async with trio.open_nursery() as nursery:
            async with lone_node():
                await nursery.start(receive)
            await press()

    trio.run(main)  # the fixture checks that the process can be interrupted afterwards


def test_trios_handler_returns_when_the_last_of_two_nodes_ends():
    async def serve(task_status):
        async with lone_node(cluster="first") as node:
            task_status.started(node)
            await node.wait_drain_asked()
        has_ended.set()

    async def main():
        trios = signal.getsignal(signal.SIGINT)
        async with trio.open_nursery() as nursery:
            first = await nursery.start(serve)
            async with lone_node(cluster="second") as second:
                await first.ask_to_drain()
                await has_ended.wait()
                assert await second.call(block, "key") == 2
        assert signal.getsignal(signal.SIGINT) is trios

    has_ended = trio.Event()
    trio.run(main)
