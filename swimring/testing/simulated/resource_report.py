"""Finds leaks in simulated nodes: calls, streams, tasks, sockets and connections that should have ended.

A leak rarely fails a call, so a test would not notice it. The simulation therefore looks inside its nodes, at three
kinds of moments, and this file has a section for each:

- A node has no work. Then nothing may be in flight, and it may have only the tasks of its idle connections.
- Calls are in flight. Then both ends of a quiet connection must agree on its calls and streams.
- A node has ended. Then none of its tasks and sockets may be left.

A node has a *pool* of connections to its peers, and a *loopback* for calls to itself. A connection has the tasks and
waiting calls, ``outbound`` and ``inbound``. Its ``session`` is the state of the protocol, without I/O.
"""

import functools
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import PurePath

import trio

from swimring.mux import Session
from swimring.node import Node
from swimring.node.insides import connections_of, services_of
from swimring.rpc import Loopback, Pool
from swimring.rpc.connections.connection import Connection
from swimring.service import Service
from swimring.testing.world.network.network_core import Life
from swimring.testing.world.network.sockets import SimulatedDatagrams, SimulatedListener
from swimring.testing.world.network.streams import SimulatedStream
from swimring.testing.world.runtime.task_gate import host_of
from swimring.testing.world.runtime.trio_internals import scheduler


def leftovers(node: Node) -> Iterator[str]:
    """Describe everything that is in flight or left over on ``node``, a sentence each."""
    pool, loopback = connections_of(node)
    for connection in _all_connections(pool, loopback):
        if not connection.open or connection.is_in_flight:
            yield f"{connection!r} {connection.session!r}"
    if pool.dialler.in_flight:
        yield f"dials {pool.dialler.in_flight}"
    per_peer = Counter(connection.peer_name for connection in pool.connections)
    for name, count in per_peer.items():
        if count > 1:
            yield f"{count} connections with {name}"
    tasks = _tasks_by_function(node)
    ends = len(pool.connections) + (2 if loopback.calling_end else 0)  # a node has both ends of its loopback
    # The tasks that a node without work has, counted by the name of their function.
    expected = {
        "Workers._supervise": len(pool.workers.idle_tasks()) + ends,  # each connection has a reader
        "serve_alone": 0,
        "Connection._write": ends,
        "ProtocolSwitch._receive": sum(not connection.dialled for connection in pool.connections),
    }
    for name, count in expected.items():
        if tasks[name] != count:
            yield f"{tasks[name]} tasks {name} instead of {count}"


def serves_gossip(node: Node) -> bool:
    """Return whether ``node`` has accepted a socket that carries no calls, as for a push-pull."""
    pool, _ = connections_of(node)
    accepted = sum(not connection.dialled for connection in pool.connections)
    return _tasks_by_function(node)["ProtocolSwitch._receive"] > accepted


def _tasks_by_function(node: Node) -> Counter[str]:
    running = scheduler.GLOBAL_RUN_CONTEXT.runner.tasks
    return Counter(task.coro.__qualname__ for task in running if host_of(task) == node.name)


def _all_connections(pool: Pool, loopback: Loopback) -> list[Connection]:
    connections: list[Connection] = [*pool.connections]
    if loopback.calling_end:
        connections.append(loopback.calling_end)
    return connections


# ----------------------------------------------------------------------------------------- while calls are in flight


@dataclass(frozen=True, slots=True, kw_only=True)
class SuspectedLeak:
    """A difference between two ends of a connection that is a leak if it lasts.

    Attributes:
        connection: one of the two ends.
        number: the number of the call or stream; 0 for the connection itself.
        text: a description of the difference.
        normal_for: seconds for which it may last in ordinary operation.
    """

    connection: Connection
    number: int
    text: str
    normal_for: float = 0.0


def suspected_leaks(nodes: Sequence[Node]) -> Iterator[SuspectedLeak]:
    """Find calls and streams that no task waits for, or that only one end of a connection has."""
    ends: dict[trio.abc.Stream, Connection] = {}
    for node in nodes:
        pool, loopback = connections_of(node)
        ends.update((connection.transport, connection) for connection in pool.connections)
        if loopback.calling_end is not None and loopback.calling_end.open:
            yield from _without_task(node.name, loopback.calling_end)
    names = {connection: node.name for node in nodes for connection in connections_of(node)[0].connections}
    for stream, connection in ends.items():
        if not isinstance(stream, SimulatedStream) or not connection.open or not _quiet(connection, stream):
            continue
        peer = stream._peer
        other = ends.get(peer)
        name = names[connection]
        if other is not None and other.open and _quiet(other, peer):
            yield from _without_task(name, connection)
            if connection.dialled:  # only one of the two ends has dialled, so each pair is compared once
                yield from _one_sided(name, connection, names[other], other)
        elif other is None and peer._closed:
            limits = connection.limits
            yield SuspectedLeak(
                connection=connection,
                number=0,
                text=f"{name} keeps a connection to {connection.peer_name}, whose end is gone",
                normal_for=limits.idle_interval + limits.idle_patience,
            )


def _quiet(connection: Connection, stream: SimulatedStream) -> bool:
    """Return whether nothing from this end is in transit, and nothing waits to be written or read."""
    return not (stream._outgoing._queue or stream._unread or connection.has_unsent)


def _without_task(name: str, connection: Connection) -> Iterator[SuspectedLeak]:
    """Find the calls and streams that the session of ``connection`` still has, although no task has them."""
    session = connection.session
    peer = connection.peer_name
    if not session.holds_slots:
        return
    for number in session.outgoing_numbers(with_casts=False):  # no task waits for a cast
        if not connection.outbound.has_number(number):
            text = f"a call of {name} to {peer} has ended, and its handler still runs"
            yield SuspectedLeak(connection=connection, number=number, text=text)
    for number in session.incoming_numbers():
        if not connection.inbound.has_number(number):
            text = f"{name} has a call of {peer} that no task serves"
            yield SuspectedLeak(connection=connection, number=number, text=text)
    for number in session.streams.numbers():
        if number not in connection.streams.by_id:
            text = f"{name} has a stream with {peer} that no task reads or writes"
            yield SuspectedLeak(connection=connection, number=number, text=text)


def _open_numbers(session: Session) -> set[int]:
    return {*session.outgoing_numbers(with_casts=True), *session.incoming_numbers(), *session.streams.numbers()}


def _one_sided(name: str, connection: Connection, peer: str, other: Connection) -> Iterator[SuspectedLeak]:
    """Find the calls and streams that only one of the two ends of a connection has."""
    here = connection.session
    there = other.session
    if not (here.holds_slots or there.holds_slots):
        return
    numbers_here = _open_numbers(here)
    numbers_there = _open_numbers(there)
    for number in sorted(numbers_here ^ numbers_there):
        has, lacks = (name, peer) if number in numbers_here else (peer, name)
        text = f"{has} has a call or a stream with {lacks}, which {lacks} does not have"
        yield SuspectedLeak(connection=connection, number=number, text=text)


# ------------------------------------------------------------------------------------------- when a life has ended


def tasks_of(host: str) -> list[str]:
    """Return the names of all tasks that belong to ``host``, without the current task, in order."""
    current = trio.lowlevel.current_task()
    tasks = scheduler.GLOBAL_RUN_CONTEXT.runner.tasks
    return sorted(_label(task) for task in tasks if task is not current and host_of(task) == host)


def tasks_by_host() -> dict[str, Counter[str]]:
    """Count the tasks of each host by name."""
    counts: dict[str, Counter[str]] = {}
    for task in scheduler.GLOBAL_RUN_CONTEXT.runner.tasks:
        host = host_of(task)
        if host is not None:
            counts.setdefault(host, Counter())[_label(task)] += 1
    return counts


def work_of(node: Node) -> int:
    """Count the connections, calls and open keys of ``node``: each takes a few tasks."""
    pool, loopback = connections_of(node)
    connections = _all_connections(pool, loopback)
    calls = sum(len(connection.outbound) + len(connection.inbound) for connection in connections)
    calls += loopback.direct_calls
    idle = len(pool.workers.idle_tasks())
    return len(connections) + calls + idle + len(list(node.ownership.open_keys()))


def sockets_of(life: Life) -> list[str]:
    """Describe the sockets, listeners and ends of connections that ``life`` has opened and not closed."""
    kinds = (SimulatedDatagrams, SimulatedListener, SimulatedStream)
    return [repr(socket) for socket in life._sockets if isinstance(socket, kinds)]


def _label(task: trio.lowlevel.Task) -> str:
    code = getattr(task.coro, "cr_code", None)  # only coroutines written in Python have one
    return f"{task.name} ({_file_name(code.co_filename)}:{code.co_firstlineno})" if code else task.name


@functools.lru_cache(maxsize=1024)
def _file_name(path: str) -> str:
    return PurePath(path).name


def copies_in_memory(services: Iterable[Service], node: Node | None) -> dict[str, int]:
    """Return the services with keys in memory, each with the number of copies for which a write waits.

    A running ``node`` is asked itself: it may have gained services since it started with ``services``, or have opened
    keys with `Node.own`.
    """
    copies: dict[str, int] = {}
    if node is not None and (present := services_of(node)) is not None:
        services = present
        copies = {copy.state_key[0]: copy.replicas for copy in node.ownership.store}
    for service in services:
        in_memory = [keys.options for keys in service.owned if not keys.options.durable]
        if in_memory:
            copies[service.name] = min(options.replicas if options.sync else 0 for options in in_memory)
    return copies
