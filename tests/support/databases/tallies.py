"""Durable counters whose value can be read in three ways: from the state, from records, and by a search."""

from dataclasses import dataclass

from swimring import Request, Service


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
