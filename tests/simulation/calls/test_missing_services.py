"""A call to a service that no node runs names its cause."""

import pytest
import trio

from swimring import CallError, NoSuchHandler, Request, Service

app = Service("feed")


@app.on("ask")
async def ask(request: Request, other: str) -> None:
    await request.node.request({"ns": other, "cmd": "get"})


async def test_each_missing_service_gets_one_warning_a_minute(cluster, caplog):
    [one] = await cluster.start(1, app)
    caplog.clear()
    for pause in (0, 59, 2):
        await trio.sleep(pause)
        for other in ("likes", "likes", "users"):
            with pytest.raises(CallError):
                await one.node.call(ask, None, other)
    warnings = [record for record in caplog.records if getattr(record, "event", "") == "service.missing"]
    assert [record.getMessage().split("'")[1] for record in warnings] == ["likes", "users"] * 2


async def test_the_error_names_the_cluster_and_its_option(cluster):
    [one] = await cluster.start(1, app)
    with pytest.raises(NoSuchHandler, match=f"cluster '{one.node.cluster}'.*--cluster"):
        await one.node.request({"ns": "likes", "cmd": "get"})
