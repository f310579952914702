"""One key with a replica, whose handlers a test passes as functions, and whose commits it can watch and refuse."""

from contextlib import asynccontextmanager
from dataclasses import dataclass

import trio

from swimring import Overloaded, Service
from swimring.ownership.replication.backend import ReplicatedBackend
from tests.support.state.ownership_nodes import JOURNEY, open_nodes


@dataclass
class Account:
    cents: int = 0


class Declined(Exception):
    pass


class OneKey:
    """An account whose commits take two journeys."""

    def __init__(self, owner, replica, owned):
        self.owner = owner
        self.replica = replica
        self.owned = owned
        keys = (f"k{number}" for number in range(100))
        self.key = next(key for key in keys if owner.rings.owner("kv", key.encode()).name == owner.name)
        self.commits = []
        """The cents in each commit that has begun; None for a deletion."""
        self.is_full = False
        """While it is set, commits are refused after the time of their round trip."""

    def run(self, handler, **options):
        return self.owner.ownership.run(self.owned, self.key, handler, **options)

    async def outcome(self, handler, **options):
        """Return the result of a call, or its error."""
        try:
            return await self.run(handler, **options)
        except Exception as error:  # noqa: BLE001 - the test judges it
            return error

    async def race(self, *calls, apart=1.0):
        """Begin handlers, or pairs of a handler and its options, ``apart`` seconds apart; return their outcomes."""
        outcomes = [None] * len(calls)

        async def note(number, call):
            handler, options = call if isinstance(call, tuple) else (call, {})
            outcomes[number] = await self.outcome(handler, **options)

        async with trio.open_nursery() as nursery:
            for number, call in enumerate(calls):
                nursery.start_soon(note, number, call)
                await trio.sleep(apart)
        return outcomes

    async def cents(self):
        """Return the working state."""

        async def read(own):
            return own.view.cents

        return await self.run(read)

    @property
    def copy(self):
        """What a crash of the owner would leave."""
        return self.replica.ownership.store.get(("kv", self.key.encode()))

    @property
    def stored_cents(self):
        return self.cents_in(self.copy.state)

    def cents_in(self, state):
        return self.owned.load(state)[0].cents if state else None


async def _open_with_10(own):
    async with own.turn():
        own.state = Account(10)


@asynccontextmanager
async def open_key(monkeypatch, **options):
    """Open an account with 10 committed cents. ``options`` are those of `Service.own_keys`."""

    async def commit(backend, lease, newest, commit=ReplicatedBackend.commit):
        def noted():
            content = newest()
            key.commits.append(key.cents_in(content[0]))
            return content

        if not key.is_full:
            return await commit(backend, lease, noted)
        noted()
        await trio.sleep(2 * JOURNEY)
        raise Overloaded("no capacity")

    monkeypatch.setattr(ReplicatedBackend, "commit", commit)
    async with open_nodes("a", "b") as nodes:
        for node in nodes:
            node.believe(a=1, b=1)
        key = OneKey(*nodes, Service("kv").own_keys(Account, replicas=1, **options))
        await key.run(_open_with_10)
        key.commits.clear()
        yield key
