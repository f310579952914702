"""The work for a short stream and for an item of `follow`, as counts."""

import gc
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from swimring import Request, Service
from swimring.mux import Session
from swimring.rpc.connections.connection import Connection
from swimring.testing import open_sim_cluster, run_simulation

app = Service("numbers")


@app.on("count")
async def count(request: Request, stop: int) -> AsyncIterator[int]:
    for number in range(stop):
        await trio.sleep(0.1)
        yield number


@asynccontextmanager
async def open_caller():
    async with open_sim_cluster(rules=()) as cluster:
        await cluster.start(1, app)
        [caller] = await cluster.start(1)
        await cluster.settled()
        await read_one_item(caller.node)  # dials
        yield caller.node


async def read_one_item(node):
    async with node.open(count, "k", 1) as numbers:
        assert [number async for number in numbers] == [0]


def test_the_answer_and_the_end_of_the_items_share_a_write(monkeypatch):
    bytes_to_send = Session.bytes_to_send
    writes = []

    def note_write(*arguments):
        if data := bytes_to_send(*arguments):
            writes.append(data)
        return data

    async def main():
        async with open_caller() as node:
            monkeypatch.setattr(Session, "bytes_to_send", note_write)
            await read_one_item(node)
            assert len(writes) == 3  # the request, the item, and the rest

    run_simulation(main, seed=1)


def test_both_ends_of_a_stream_are_freed_without_the_garbage_collector(monkeypatch):
    attach = Connection.attach
    streams = []

    def note_stream(*arguments):
        stream = attach(*arguments)
        streams.append(weakref.ref(stream))
        return stream

    async def main():
        async with open_caller() as node:
            monkeypatch.setattr(Connection, "attach", note_stream)
            gc.disable()
            try:
                await read_one_item(node)
                assert [stream() for stream in streams] == [None, None]
            finally:
                gc.enable()

    run_simulation(main, seed=1)


def test_a_follower_reads_an_item_and_its_version_in_one_step():
    steps = []

    class Steps(trio.abc.Instrument):
        def before_task_step(self, task):
            steps.append(task)

    async def main():
        async with open_caller() as node, node.follow(count, "k", 6) as numbers:
            await anext(numbers)  # the notices ahead of the first item take a step of their own
            trio.lowlevel.add_instrument(Steps())
            assert [await anext(numbers) for _ in range(5)] == [1, 2, 3, 4, 5]
            assert steps.count(trio.lowlevel.current_task()) == 5

    run_simulation(main, seed=1)
