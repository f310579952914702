"""Bugs of plain Trio programs, without a node."""

import json
import random
from contextlib import suppress

import trio

from .kit import BROKEN, Program, ask, bug, keep_asking, serve, write


class Voter:
    """One process of Raft's election, from its start to its crash."""

    def __init__(self, name, disk, leaders, *, stores_vote):
        self.name = name
        self.others = "abc".replace(name, "")
        self.disk = disk
        self.leaders = leaders
        self.stores_vote = stores_vote
        self.term, self.voted = disk.get("state", (0, None))
        self.votes = set()
        self.socket = trio.socket.socket(type=trio.socket.SOCK_DGRAM)
        self.defer_election()

    def defer_election(self):
        self.election = trio.current_time() + random.uniform(1, 2)  # noqa: TID251 - the simulation seeds it

    async def run(self):
        await self.socket.bind(("0.0.0.0", 80))
        while True:
            with trio.move_on_at(min(self.election, trio.current_time() + 0.25)) as silence:
                message = json.loads(await self.socket.recv(100))
            await (self.tick() if silence.cancelled_caught else self.receive(*message))

    async def tick(self):
        if len(self.votes) >= 2:
            self.defer_election()
            await self.send("beat", self.others)
            return
        if trio.current_time() >= self.election:
            self.term += 1
            self.votes = {self.name}
            await self.vote_for(self.name)
        if self.votes:
            await self.send("ask", self.others)

    async def receive(self, kind, term, sender):
        if term < self.term:
            return
        if term > self.term:
            self.term = term
            self.voted = None
            self.votes = set()
        if kind == "beat":
            self.votes = set()
            self.defer_election()
        elif kind == "ask" and self.voted in (None, sender):
            await self.vote_for(sender)
            await self.send("vote", [sender])
        elif kind == "vote" and self.votes:
            self.votes.add(sender)
            self.leaders.setdefault(term, set()).add(self.name)

    async def vote_for(self, name):
        self.voted = name
        self.defer_election()
        await write(self.disk, "state", (self.term, name if self.stores_vote else None))

    async def send(self, kind, names):
        for name in names:
            await self.socket.sendto(json.dumps([kind, self.term, self.name]).encode(), (name, 80))


@bug
async def raft_forgets_vote(cluster, *, mended):
    """Raft stores its term, but not its vote. A quick restart during a partial partition gives a term two leaders."""
    leaders = {}

    async def member(name, disk):
        await Voter(name, disk, leaders, stores_vote=mended).run()

    async def act(node, number):
        pass  # elections need no client

    async def check(node, done):
        assert all(len(names) == 1 for names in leaders.values())

    for name in "abc":
        await cluster.run(name, member, name, {})
    return Program(act, check, plain_sleep=5)


async def participant(disk, task_status):
    """Take part in two-phase commits, and ask the coordinator about those that stay prepared."""
    async with trio.open_nursery() as nursery:
        await nursery.start(serve, lambda status, number: write(disk, number, status))
        task_status.started()
        while True:
            await trio.sleep(3)
            with suppress(*BROKEN):
                for number in [one for one in disk if disk[one] == "prepared"]:
                    if (status := await ask("boss", "status", number)) != "prepared":
                        await write(disk, number, status)


@bug
async def commit_before_log(cluster, *, mended):
    """A coordinator of two-phase commit sends its decision before it logs it. Its recovery presumes an abort."""
    log = {}
    disks = {"a": {}, "b": {}}

    async def commit(number):
        for name in disks:
            await ask(name, "prepared", number)
        if mended:
            await write(log, number, "committed")
        for name in disks:
            with suppress(*BROKEN):
                await ask(name, "committed", number)
        await write(log, number, "committed")

    async def coordinator(task_status):
        running = set()

        async def answer(what, number):
            if what == "status":
                return "prepared" if number in running else log.get(number, "aborted")
            running.add(number)
            try:
                return await commit(number)
            finally:
                running.discard(number)

        await serve(answer, task_status)

    async def check(node, done):
        assert {"committed", "aborted"} not in [{status, disks["b"].get(one)} for one, status in disks["a"].items()]

    await cluster.run("boss", coordinator)
    for name, disk in disks.items():
        await cluster.run(name, participant, disk)
    return Program(lambda node, number: ask("boss", "run", number), check, catches_up_in=15)


@bug
async def ack_before_replication(cluster, *, mended):
    """A primary acknowledges a repeated write that is in its own log, although the backup never got it."""
    primary = {}
    backup = {}

    async def answer(number):
        if mended or number not in primary:
            await write(primary, number, "written")
            await keep_asking("backup", number)

    async def check(node, done):
        assert backup.keys() >= done.keys()

    await cluster.run("backup", serve, lambda number: write(backup, number, "written"))
    await cluster.run("primary", serve, answer)
    return Program(lambda node, number: keep_asking("primary", number, within=60, interval=3), check)


@bug
async def truncate_before_snapshot(cluster, *, mended):
    """After each 20 writes, a store empties its log before the snapshot is on the disk."""
    disk = {"snapshot": [], "log": []}

    async def append(number):
        await write(disk, "log", [*disk["log"], number])
        if len(disk["log"]) >= 20:
            everything = disk["snapshot"] + disk["log"]
            if mended:
                await write(disk, "snapshot", everything)
            await write(disk, "log", [])
            if not mended:
                await write(disk, "snapshot", everything)

    async def store(task_status):
        lock = trio.Lock()

        async def answer(number):
            async with lock:
                return disk["snapshot"] + disk["log"] if number is None else await append(number)

        await serve(answer, task_status)

    async def act(node, number):
        return await keep_asking("store", number, within=60, interval=3)

    async def check(node, done):
        assert set(await act(node, None)) >= done.keys()

    await cluster.run("store", store)
    return Program(act, check, plain_calls=range(21))
