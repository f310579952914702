"""A simulation compares a sample of the saved values with what comes back, but none that is too large to be saved."""

import tracemalloc

import pytest

from swimring import CallError, Request, Service

app = Service("tables")
rows = app.own_keys(int, durable=True).records("rows", list[str])


@app.on("store", once=True)
async def store(request: Request) -> None:
    rows.of(request).append(["ab"] * 200_000)


@pytest.mark.slow
async def test_an_oversized_record_is_refused_without_being_taken_apart(cluster) -> None:
    [one] = await cluster.start(1, app)
    tracemalloc.start()
    try:
        with pytest.raises(CallError, match="at most 524288 are stored"):
            await one.node.call(store, "k")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 15_000_000
