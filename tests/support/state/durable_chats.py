"""A service of durable chats with records and indexes, with a handler for each thing that records can do."""

from collections.abc import AsyncIterator
from dataclasses import dataclass

import trio

from swimring import Record, Reminder, Request, Service
from swimring.testing import open_sim_cluster, run_simulation
from tests.support.simulation.quick_profile import QUICK


@dataclass
class Chat:
    user: str = ""
    count: int = 0
    """The appends to its records."""
    filler: bytes = b""

    @property
    def is_long(self) -> bool:
        return self.count >= 3


class Refused(Exception):
    pass


FIND_BY = ("user", ("is_long", "count"))


class Chats:
    """Without ``records`` it is the program from before they were declared. ``scripts`` are run by the name."""

    def __init__(self, *, records=True, find_by=FIND_BY, kind=str, **options):
        self.service = app = Service("chats", errors=[Refused])
        self.keys = chats = app.own_keys(Chat, **{"durable": True, **options}, find_by=find_by)
        self.messages = messages = chats.records("messages", kind) if records else None
        self.scripts = scripts = {}

        async def say(request: Request, text: kind) -> int:
            chats.of(request).state.count += 1
            return messages.of(request).append(text)

        async def name(request: Request, user: str) -> None:
            chats.of(request).state.user = user

        async def read(request: Request) -> tuple[int, list[Record[kind]]]:
            count, found = chats.of(request).view.count, []
            while page := await messages.of(request).page(after=found[-1].id if found else None, limit=1_000):
                found += page
                if len(page) < 1_000:
                    break
            return count, found

        async def delete(request: Request) -> None:
            await chats.of(request).delete()

        async def watch(request: Request, after: int = 0) -> AsyncIterator[Record[kind]]:
            async for record in messages.of(request).follow(after):
                yield record

        async def run(request: Request, script: str):
            return await scripts[script](chats.of(request), messages and messages.of(request))

        @chats.on_reminder("job", once=False)
        async def job(request: Request, reminder: Reminder) -> None:
            await run(request, "job")

        self.say = app.on("say", once=True, pure=True)(say)
        self.say_plainly = app.on("say_plainly", once=False)(say)
        self.name = app.on("name", once=True)(name)
        self.read = app.on("read", idempotent=True)(read)
        self.peek = app.on("peek", idempotent=True, shared=True)(read)
        self.delete = app.on("delete", once=True)(delete)
        self.watch = app.on("watch", idempotent=True, shared=True)(watch)
        self._runs = {
            "turn": app.on("run")(run),
            "once": app.on("run_once", once=True, cancellable=True)(run),
            "pure": app.on("run_pure", once=True, pure=True)(run),
            "shared": app.on("run_shared", shared=True)(run),
        }

    async def run(self, caller, key, script, access="turn"):
        """Run ``script(own, records)`` in a handler of ``key``."""
        self.scripts[name := f"script{len(self.scripts)}"] = script
        return await caller.call(self._runs[access], key, name)

    async def texts(self, caller, key):
        return [record.value for record in (await caller.call(self.read, key))[1]]


def simulate(scenario, *, nodes=1, seed=0, skip_time=True, **options):
    """Run ``scenario(cluster, chats, node)`` on settled nodes, and return its result."""

    async def main():
        chats = Chats(**options)
        async with open_sim_cluster(skip_time=skip_time) as cluster:
            await start(cluster, chats, nodes)
            with trio.fail_after(1_000_000):
                return await scenario(cluster, chats, cluster.nodes[0].node)

    return run_simulation(main, seed=seed)


async def start(cluster, chats, nodes=1, **options):
    started = await cluster.start(nodes, chats.service, profile=QUICK, gradual=False, **options)
    await cluster.settled()
    return started


def stored_records(cluster):
    """Return the number of rows in the table of records."""
    return sum(map(len, cluster.database.tables.records.values()))


class PlainStorage:
    """A storage without records. A node with it saves and deletes keys as one of release 0.3 does."""

    def __init__(self, storage):
        self._storage = storage
        for name in ("kind", "name", "id", "take", "fences", "scan", "purge"):
            setattr(self, name, getattr(storage, name))

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        pass

    async def save(self, saves):
        assert not any(save.records or save.entries for save in saves)
        return await self._storage.save(saves)


served = Chats()
app = served.service
