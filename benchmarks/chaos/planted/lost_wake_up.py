"""A print server with one worker, on Trio's sockets. The bug: the worker awaits between its last look and its wait.

The window is one step of a task. A job only arrives in it if a pause of the server lets a timer and a packet come due
together, and if the scheduler then takes the tasks in one certain order.
"""

import contextlib
import random
from collections import deque

import pytest
import trio


class Printer:
    def __init__(self, form):
        self._form = form
        self._jobs = deque()
        self._wake = trio.Event()

    async def serve(self, *, task_status):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.work)
            await trio.serve_tcp(self.take_jobs, 7000, task_status=task_status)

    async def take_jobs(self, stream):
        with contextlib.suppress(trio.BrokenResourceError):
            async for _ in stream:
                await trio.lowlevel.checkpoint()  # stands for any short await, such as that of a free lock
                self._jobs.append(stream)
                self._wake.set()

    async def work(self):
        while True:
            while self._jobs:
                await self._jobs.popleft().send_all(b"printed")
                await trio.sleep(0.2)  # the next sheet is drawn in
            await trio.lowlevel.checkpoint()
            self._wake = trio.Event()
            if self._form == "planted" or not self._jobs:
                await self._wake.wait()


async def print_pages(stop):
    async with await trio.open_tcp_stream("printer", 7000) as stream:
        while not stop.is_set():
            await stream.send_all(b".")
            await stream.receive_some()
            await trio.sleep(random.uniform(0, 0.5))  # noqa: TID251 - a simulation seeds it


@pytest.mark.parametrize("form", ["planted", "mended"])
async def test_every_page_is_printed(cluster, form):
    stop = trio.Event()
    printer = await cluster.run("printer", Printer(form).serve)
    office = await cluster.run("office", print_pages, stop)
    await cluster.random_faults(30, kinds=["pause", "partition", "clock"], among=printer)
    stop.set()
    with trio.move_on_after(10):
        await office.wait()
    assert not office.running
