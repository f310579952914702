"""A service whose states describe their records, and a load that checks every read and every search against that."""

from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from swimring import CallError, HandlerFailed, NodeClosed, Reminder, Request, Service

LASTING = ("k0", "k1")
KEYS = (*LASTING, "deleted")
LISTED = [f"listed{number}" for number in range(6)]


@dataclass
class Ledger:
    first: int = 0
    """The number of the call that began this life of the key."""
    lines: list[int] = field(default_factory=list)
    """The numbers of the calls that have appended."""
    slots: dict[str, int] = field(default_factory=dict)
    """The records that were put by name."""
    filler: bytes = b""

    @property
    def parity(self) -> int:
        return len(self.lines) % 2


class Refused(Exception):
    pass


class AuditedRecords:
    """``findings`` has a sentence for each thing that must not happen."""

    def __init__(self, *, find_by=("parity",), findings=None):
        self.findings = [] if findings is None else findings
        self.searches = 0
        self._lines, self._notes = {}, {key: set() for key in LASTING}
        self._lengths = dict.fromkeys(LISTED, 0)
        self.service = app = Service("ledgers", errors=[Refused])
        self.keys = ledgers = app.own_keys(Ledger, durable=True, find_by=find_by)
        lines, slots = ledgers.records("lines", tuple[int, int]), ledgers.records("slots", int)
        notes = ledgers.records("notes", int)

        async def append(request: Request, number: int) -> tuple[int, int]:
            ledger, name = ledgers.of(request).state, f"slot{number % 2}"
            ledger.first = ledger.first or number
            ledger.lines.append(number)
            if number % 5:
                slots.of(request).put(name, ledger.slots.setdefault(name, 0) + 1)
                ledger.slots[name] += 1
            else:
                slots.of(request).delete(name)
                ledger.slots.pop(name, None)
            return ledger.first, lines.of(request).append((ledger.first, number))

        async def fail(request: Request, number: int) -> None:
            await append(request, number)
            raise Refused

        async def outgrow(request: Request, number: int) -> None:
            await append(request, number)
            ledgers.of(request).state.filler = bytes(600_000)

        async def hang(request: Request, number: int) -> None:
            """Leave edits pending for the reminder, whose attempt is counted with the state from before them."""
            await ledgers.of(request).remind("job", after=0.05)
            await append(request, number)
            await trio.sleep_forever()

        @ledgers.on_reminder("job", once=False)
        async def job(request: Request, reminder: Reminder) -> None:
            await trio.sleep(0.3)

        async def note(request: Request, number: int) -> None:
            notes.of(request).put(str(number), number)

        async def delete(request: Request, number: int) -> None:
            await ledgers.of(request).delete()

        async def read(request: Request, number: int) -> tuple[Ledger, list[int]]:
            ledger = ledgers.of(request).state
            found = {one.id: one.value for one in await slots.of(request).page()}
            self.expect(found == ledger.slots, f"{request.key} has the slots {found}, and its state {ledger.slots}")
            last = [one.value[1] for one in await lines.of(request).page(limit=1_000, reverse=True)]
            self.expect(last == ledger.lines[::-1][:1_000], f"{request.key} has other lines than its state")
            return ledger, [one.value for one in await notes.of(request).page(limit=1_000)]

        async def peek(request: Request, number: int) -> None:
            found = await lines.of(request).page(limit=1, reverse=True)
            ledger = await anext(ledgers.of(request).changes()) or Ledger()
            for record in found if request.key in LASTING else ():
                self.expect(record.value[1] in ledger.lines, f"line {record.id} is visible without its state")

        async def watch(request: Request) -> AsyncIterator[tuple[int, int, int]]:
            async for record in lines.of(request).follow():
                yield record.id, *record.value

        self.appends = [
            app.on("once", once=True, cancellable=True)(append),
            app.on("pure", once=True, pure=True)(append),
            app.on("plain", once=False)(append),
        ]
        self.fail, self.outgrow = (
            app.on("fail", once=True, cancellable=True)(fail),
            app.on("outgrow", once=False)(outgrow),
        )
        self.hang, self.note = app.on("hang", once=False)(hang), app.on("note", once=False)(note)
        self.delete, self.read = app.on("delete", once=True)(delete), app.on("read", idempotent=True)(read)
        self.peek = app.on("peek", idempotent=True, shared=True)(peek)
        self.watch = app.on("watch", idempotent=True, shared=True)(watch)

    def expect(self, holds, finding):
        if not holds:
            self.findings.append(finding)

    def _has_seen(self, key, first, id_, number):
        before = self._lines.setdefault((key, first, id_), number)
        self.expect(before == number, f"line {id_} of {key} was that of call {before}, and is that of {number}")

    async def append(self, node, key, number, handler):
        first, id_ = await node.call(handler, key, number)
        self._has_seen(key, first, id_, number)
        if key in LISTED:
            self._lengths[key] = max(self._lengths[key], id_)

    async def call(self, node, number, rng):
        """Make one call of the load, or a burst of calls."""
        number, key = (number + 1) * 7, rng.choice(KEYS)
        match rng.choice(["append"] * 4 + ["read"] * 3 + ["burst", "listed", "find", "note", "trouble"]):
            case "append":
                await self.append(node, key, number, rng.choice(self.appends))
            case "read":
                await node.call(rng.choice([self.read, self.read, self.peek]), key, number)
            case "burst":
                await self._burst(node, key, number, rng)
            case "listed":
                await self.append(node, rng.choice(LISTED), number, self.appends[0])
            case "find":
                with trio.move_on_after(1):
                    await self.search(node)
            case "note":
                await node.call(self.note, key := rng.choice(LASTING), number)
                self._notes[key].add(number)
            case "trouble":
                handler = rng.choice([self.fail, self.outgrow, self.hang, *[self.delete] * 3 * (key not in LASTING)])
                try:
                    with trio.move_on_after(0.3):
                        await node.call(handler, key, number)
                except (Refused, HandlerFailed) as error:
                    self.expect(handler is not self.delete, f"the deletion of {key} has raised {error}")

    async def _burst(self, node, key, number, rng):
        async def one(number):
            await trio.sleep(rng.uniform(0, 0.03))
            with suppress(CallError, NodeClosed):
                await (self.append(node, key, number, self.appends[1]) if number % 2 else node.call(self.peek, key, 0))

        async with trio.open_nursery() as nursery:
            for offset in range(1, 7):
                nursery.start_soon(one, number + offset)

    async def search(self, node):
        acknowledged = dict(self._lengths)
        states = (await node.find(self.keys, order="parity")).states
        self.searches += 1
        order = [(state.parity, key) for key, state in states.items()]
        self.expect(order == sorted(order), f"a search has the order {order}")
        for key, length in acknowledged.items():
            self.expect(len(states.get(key, Ledger()).lines) >= length, f"a search lacks line {length} of {key}")

    async def follow(self, node, key):
        """Check that the lines of a lasting key arrive in order, until cancelled."""
        async with node.follow(self.watch, key) as items:
            expected = 0
            async for id_, first, number in items:
                self.expect(id_ == (expected := expected + 1), f"line {id_} of {key} arrives as line {expected}")
                self._has_seen(key, first, id_, number)

    async def check_end(self, node):
        """Check that all that was acknowledged or seen is stored, and nothing twice."""
        for key in (*KEYS, *LISTED):
            ledger, notes = await node.call(self.read, key, 0)
            self.expect(len(set(ledger.lines)) == len(ledger.lines), f"{key} has a line twice")
            self.expect(self._notes.get(key, set()) <= set(notes), f"{key} has lost a note")
            for (of, first, id_), number in self._lines.items():
                if of == key and (key != "deleted" or first == ledger.first):
                    self.expect(ledger.lines[id_ - 1 : id_] == [number], f"{key} has lost line {id_}")
        await self.search(node)
