"""Durable counters whose value can be read in three ways: from the state, from records, and by a search."""

from dataclasses import dataclass

from swimring import Request, Service
from swimring.testing import operation


@dataclass
class Tally:
    count: int = 0


app = Service("tallies")
tallies = app.own_keys(Tally, durable=True, find_by=["count"], idle=2)
marks = tallies.records("marks", int)


@app.on("add", once=True)
async def add(request: Request) -> int:
    """Append one record, delete one, and replace one."""
    tally, records = tallies.of(request).state, marks.of(request)
    tally.count += 1
    records.delete(records.append(tally.count) - 1)
    records.put("last", tally.count)
    return tally.count


@app.on("read", idempotent=True)
async def read(request: Request) -> int:
    return tallies.of(request).state.count


@app.on("read_records", idempotent=True)
async def read_records(request: Request) -> int:
    """Return the count in both records; -1, which no history explains, if they are not those of one checkpoint."""
    values = [record.value for record in await marks.of(request).page()] or [0, 0]
    return values[0] if values == [values[0]] * 2 else -1


HANDLERS = {"add": add, "read": read, "records": read_records}


async def call(node, kind, key):
    """Call one of the `HANDLERS`, or "search", and record that as an operation of a counter."""
    with operation("add", key, 1) if kind == "add" else operation("read", key) as recorded:
        if kind == "search":
            states = (await node.find(tallies, order="count")).states
            counts = [state.count for state in states.values()]
            assert counts == sorted(counts)
            recorded.result = states[key].count if key in states else 0
        else:
            recorded.result = await node.call(HANDLERS[kind], key)
