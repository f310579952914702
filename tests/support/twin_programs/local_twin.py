"""The far side as a child task, behind two memory channels."""

from contextlib import asynccontextmanager

import trio

from swimring.testing import run_simulation

from .plans import Kind, draw_plans
from .program import Program


class _StapledChannel(trio.abc.Channel):
    def __init__(self, sending, receiving):
        self._sending = sending
        self._receiving = receiving

    async def send(self, value):
        await self._sending.send(value)

    async def send_eof(self):
        await self._sending.aclose()

    async def receive(self):
        return await self._receiving.receive()

    async def aclose(self):
        self._receiving.close()
        await self._sending.aclose()


@asynccontextmanager
async def _open_child(program):
    to_child, from_caller = trio.open_memory_channel(2)
    to_caller, from_child = trio.open_memory_channel(2)
    answer, answered = trio.open_memory_channel(1)

    async def serve():
        with to_caller, from_caller:
            try:
                answer.send_nowait(await program.serve(_StapledChannel(to_caller, from_caller)))
            except ExceptionGroup as group:
                answer.send_nowait(group)

    async def wait_result():
        outcome = await answered.receive()
        if isinstance(outcome, ExceptionGroup):
            raise outcome
        return outcome

    if program.plan.kind is Kind.YIELDS:
        to_child.close()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve)
        yield _StapledChannel(to_child, from_child), wait_result


def run_locally(seed):
    """Return the laws that the programs of ``seed`` break, each with its evidence."""
    programs = [Program(plan) for plan in draw_plans(seed)]

    async def run_one(program):
        await program.call(_open_child(program))
        program.judge()

    async def run_all():
        async with trio.open_nursery() as nursery:
            for program in programs:
                nursery.start_soon(run_one, program)

    run_simulation(run_all, seed=seed)
    return [breach for program in programs for breach in program.breaches]
