"""A real pool, and peers whose sessions a test moves by hand: they read and answer only when the test says so."""

from collections import defaultdict
from contextlib import asynccontextmanager, suppress

import trio
from trio.testing import memory_stream_pair, wait_all_tasks_blocked

from swimring.identity import Address, NodeId
from swimring.instrument import Instrument, Instruments
from swimring.mux import CallHeader, Session, encode_fields
from swimring.rpc import open_pool
from tests.support.calls.rpc_endpoints import PATIENT, SeededHost, Wires, echo

THERE = Address("there", 7979)


class ManualPeer:
    """The other end of ``connection``."""

    def __init__(self, stream, session, connection):
        self.stream = stream
        self.session = session
        self.connection = connection
        self.events = []

    def ask(self, body=None, **header):
        return self.session.request(CallHeader(ns="s", cmd="c", **header), body or encode_fields({"n": 1}))

    async def write(self):
        while data := self.session.bytes_to_send():
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await self.stream.send_all(data)
        await wait_all_tasks_blocked()

    async def read(self):
        """Take what has arrived, and return its bytes."""
        data = b""
        with trio.move_on_after(1e-6):
            async for chunk in self.stream:
                data += chunk
        self.events += self.session.receive(data)
        return data

    async def talk(self):
        """Write and read until both sides are silent."""
        await self.write()
        while await self.read():
            await self.write()

    def got(self, kind):
        return [event for event in self.events if isinstance(event, kind)]


class Reports(Instrument):
    timed = True

    def __init__(self):
        self.of = defaultdict(list)

    def handler_finished(self, ns, cmd, key, outcome, seconds):
        self.of["finished"].append((outcome, round(seconds, 3)))

    def error_classified(self, side, ns, cmd, outcome, kind):
        self.of["errors"].append(outcome)

    def handler_failed(self, ns, cmd, key, error, *, is_cast):
        self.of["failed"].append(type(error))

    def refusal_counted(self, port, kind):
        self.of["refused"].append(kind)

    def connection_closed(self, peer, reason):
        self.of["closed"].append(peer)

    def duty_failed(self, duty, error):
        self.of["crashed"].append(duty)


class Bench(Wires):
    """The pool of the node "m" with its network. Dials to `THERE` connect, and all others are refused."""

    def __init__(self, nursery):
        super().__init__(nursery)
        self.nursery = nursery
        self.pool = None
        self.reports = Reports()
        self.lost = []
        self._dialled = []

    async def connect(self, address):
        if address != THERE:
            return await super().connect(address)
        here, there = memory_stream_pair()
        self._dialled.append(there)
        return here

    async def accept(self, name="peer", generation=1, **options):
        """Return a peer that has dialled the pool."""
        here, there = memory_stream_pair()
        self.nursery.start_soon(self.pool.serve_stream, here, THERE)
        await wait_all_tasks_blocked()
        return await self._meet(there, NodeId(name, generation), dialled=True, **options)

    async def dial(self, name="peer", generation=1, **options):
        """Return a peer that the pool has dialled."""
        self.pool.dialler.start(name, THERE, generation)
        await wait_all_tasks_blocked()
        return await self._meet(self._dialled.pop(), NodeId(name, generation), dialled=False, **options)

    async def _meet(self, stream, me, *, greets=True, limits=PATIENT, cluster="test", **options):
        session = Session(me=me, cluster=cluster, limits=limits, **options)
        peer = ManualPeer(stream, session, next(reversed(self.pool.connections), None))
        if greets:
            await peer.talk()
        return peer


@asynccontextmanager
async def open_bench(serve=echo, *, limits=PATIENT, **options):
    await trio.sleep(100)  # at the time 0, a moment and a duration would be equal
    async with trio.open_nursery() as nursery:
        bench = Bench(nursery)
        async with open_pool(
            me=NodeId("m", 1),
            cluster="test",
            network=bench,
            host=SeededHost(7),
            serve=serve,
            instruments=Instruments([bench.reports]),
            limits=limits,
            connection_lost=bench.lost.append,
            **options,
        ) as bench.pool:
            yield bench
        nursery.cancel_scope.cancel()


async def seconds_until(wait, *, at_most=60):
    """Return for how long ``wait()`` waits; None if for longer than ``at_most``."""
    began = trio.current_time()
    with trio.move_on_after(at_most):
        await wait()
        return round(trio.current_time() - began, 3)
    return None
