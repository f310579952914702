"""The far side on one of two simulated servers, of which the first may drain or crash."""

from contextlib import asynccontextmanager, suppress
from random import Random

import trio

from swimring import CallError, Service, as_trio
from swimring.client import connect
from swimring.mux import Limits
from swimring.testing import open_sim_cluster, run_simulation

from . import services
from .history import Item, Law
from .plans import WINDOW, Fault, Kind, Limit, draw_plans, fault_of
from .program import Program, leaves_of

_LIMITS = Limits(stream_window=WINDOW)
_BREAKS = (CallError, trio.BrokenResourceError)
_ROUND_TRIPS = 0.2
"""Seconds in which news reaches the far side through the proxy, and its answer returns."""


def run_remotely(seed):
    """Return the laws that the programs of ``seed`` break, each with its evidence."""
    run = _Run(seed)
    try:
        run_simulation(run.run, seed=seed)
    except (trio.TrioInternalError, RuntimeError, BaseExceptionGroup) as error:
        run.breaches.append((Law.ISOLATION, f"the simulation has ended with {leaves_of(error)}"))
    return run.breaches + [breach for program in run.programs.values() for breach in program.breaches]


@asynccontextmanager
async def _open_call(caller, plan):
    match plan.kind:
        case Kind.CHANNEL:
            handler = services.relay_channel if plan.through_proxy else services.with_channel
            async with caller.open(handler, plan.key) as call:
                yield as_trio(call), call.result
        case Kind.YIELDS:
            handler = services.relay_items if plan.through_proxy else services.with_yield
            async with caller.open(handler, plan.key) as items:
                yield as_trio(items), None
        case Kind.NAMED:
            async with caller.open(services.with_named_stream.with_streams(both=None), plan.key) as call:
                yield as_trio(call.streams["both"].objects(Item)), call.result
        case Kind.REPLY:
            async with caller.open(services.with_reply, plan.key) as call:
                reply = await call.result()
                yield as_trio(reply.streams["both"].objects(Item)), None


class _Run:
    def __init__(self, seed):
        self.programs = {plan.key: Program(plan) for plan in draw_plans(seed)}
        self.breaches = []
        self._fault = fault_of(seed)
        self._rng = Random(seed)

    async def run(self):
        async with open_sim_cluster() as cluster:
            servers = await cluster.start(2, services.app, limits=_LIMITS, drain_within=300, hand_over_within=300)
            (proxy,) = await cluster.start(1, services.proxy, limits=_LIMITS)
            (caller,) = await cluster.start(1, Service("caller"), limits=_LIMITS)
            await cluster.settled()
            async with connect(caller.node.me.address, limits=_LIMITS) as client:
                for server in servers:
                    services.programs.of(server.node).update(self.programs)
                    # This leaves a connection, and a worker that has had the context of a call.
                    for one in (caller.node, proxy.node):
                        await one.peer(server.name).call(services.plain, "first", 0.01)
                with cluster.latency(0.01, 0.03):
                    await self._run_programs(caller.node, client, victim=servers[0])
            await trio.sleep(5)
            for one in (caller, proxy, servers[1]):
                if streams := one.node.statistics().calls.streams:
                    self.breaches.append((Law.LIFETIME, f"{one.name} still has {streams} streams"))

    async def _run_programs(self, node, client, *, victim):
        on_victim = {key for key in self.programs if victim.node.owns(key)}
        if self._fault is Fault.UNNOTICED_DRAIN:
            await victim.node.drain()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._end_server, victim)
            for key, program in self.programs.items():
                caller = client if program.plan.from_client else node
                fault = self._fault if key in on_victim else Fault.NONE
                nursery.start_soon(_run_program, program, caller, fault)
            for key in "abc":
                nursery.start_soon(self._make_plain_calls, node, key)

    async def _end_server(self, server):
        match self._fault:
            case Fault.UNNOTICED_DRAIN:
                await server.drain()
            case Fault.DRAIN:
                await trio.sleep(self._rng.choice([0, 0.03, 1]))
                await server.drain()
            case Fault.CRASH:
                await trio.sleep(self._rng.uniform(0, self._rng.choice([0.1, 3])))
                server.crash()

    async def _make_plain_calls(self, node, key):
        """Make calls that have to succeed, between calls that leave a block open."""
        for _ in range(5):
            pause = self._rng.choice([0, 0.01, 0.4])
            if self._rng.random() < 0.4:
                with suppress(CallError):
                    await node.call(services.plain, key, pause, self._rng.choice(list(services.LEAKS)))
            try:
                seen = await node.call(services.plain, key, pause)
            except CallError as error:
                self.breaches.append((Law.ISOLATION, f"a plain call has raised {error!r}"))
            else:
                if seen != key:
                    self.breaches.append((Law.CONTEXT, f"the plain call of {key} has run for {seen}"))


async def _run_program(program, caller, fault):
    """Run and judge a program whose server has that ``fault``. Each allowance is a difference that the manual names."""
    plan = program.plan
    await program.call(_open_call(caller, plan))
    if plan.kind is Kind.REPLY:  # the block does not wait for the function of a reply
        await trio.sleep(30)
    elif fault is not Fault.NONE:  # nor for a node that has left
        await trio.sleep(_ROUND_TRIPS)

    # With no time for another attempt, the last refusal is the outcome.
    is_out_of_time = plan.limit is Limit.EXPIRES and program.time_left < _ROUND_TRIPS
    if fault is Fault.CRASH:
        program.judge(excused=_BREAKS, was_killed=True)
    elif fault is not Fault.NONE and is_out_of_time and not program.runs:
        program.judge(excused=_BREAKS)
    else:
        program.judge()
    if plan.has_state:
        counted = await caller.call(services.count, plan.key)
        program.expect(program.runs <= counted <= 1, Law.STATE, f"{counted} calls are counted")
