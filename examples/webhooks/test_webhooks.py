"""Each endpoint gets each event, first in order, whatever the seed breaks."""

from collections.abc import AsyncIterator
from typing import Any

import httpx
import hypercorn.trio
import pytest
import trio

from examples.webhooks import services as hooks
from examples.webhooks.receiver import SECRET, Receiver
from examples.webhooks.web import web
from swimring.testing import SimCluster

RECEIVER = "http://test:9000"
"""In a simulation, the sockets of the test are on the host `test`."""


@pytest.fixture
async def receiver(cluster: SimCluster) -> AsyncIterator[Receiver]:  # noqa: ARG001 - it has the network
    receiver = Receiver()
    program: Any = receiver.program()
    async with trio.open_nursery() as nursery:
        await nursery.start(
            hypercorn.trio.serve, program, hypercorn.Config.from_mapping(bind="0.0.0.0:9000", errorlog=None)
        )
        yield receiver
        nursery.cancel_scope.cancel()


@pytest.fixture
async def api(cluster: SimCluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[httpx.AsyncClient]:
    """Start three nodes, and return the client of a tenant with the endpoints crm and mail."""
    monkeypatch.setenv("WEBHOOK_TOKENS", "one=acme,two=globex")
    monkeypatch.setenv("WEBHOOK_HOSTS", "test")
    await cluster.start(3, *hooks.services)
    (front,) = await cluster.start(1)
    await cluster.settled()
    web.state.swimring = front.node
    transport, headers = httpx.ASGITransport(web), {"Authorization": "Bearer one"}
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost/v1", headers=headers) as client:
        for name in "crm", "mail":
            answer = await client.put(f"/endpoints/{name}", json={"url": f"{RECEIVER}/{name}", "secret": SECRET})
            answer.raise_for_status()
        yield client


async def publish(api: httpx.AsyncClient, count: int) -> None:
    for _ in range(count):
        (await api.post("/events", json={"kind": "order.paid", "data": {}})).raise_for_status()


async def outcomes(api: httpx.AsyncClient, name: str) -> list[str]:
    log = (await api.get(f"/endpoints/{name}/attempts")).raise_for_status().json()
    return [line["value"]["outcome"] for line in reversed(log)]


def is_log(cluster: SimCluster, log: list[str], *, failed: int, delivered: int) -> bool:
    """Return whether ``log`` has these attempts. In an exploration, a fault may add or lose a failed one."""
    if cluster.history.faults:
        return log.count("204") == delivered and log[-1] == "204"
    return log == ["503"] * failed + ["204"] * delivered


async def test_events_arrive_in_order_through_crashes(
    cluster: SimCluster, receiver: Receiver, api: httpx.AsyncClient
) -> None:
    for key, service in ("acme", hooks.tenant_app), ("acme/crm", hooks.endpoint_app):
        await publish(api, 10)
        cluster.owner_of(key, service=service).crash()
        await cluster.settled()
    await publish(api, 10)
    await cluster.settled(sent_calls=True, consumers=True)
    for name in "crm", "mail":
        assert [*receiver.events[name].values()] == [*range(1, 31)]
        assert await outcomes(api, name) == ["204"] * 30


async def test_an_endpoint_that_is_down_delays_no_other(
    cluster: SimCluster, receiver: Receiver, api: httpx.AsyncClient
) -> None:
    receiver.down.add("crm")
    await publish(api, 3)
    await trio.sleep(60)
    assert (len(receiver.events["crm"]), len(receiver.events["mail"])) == (0, 3)
    receiver.down.clear()
    await trio.sleep(360)
    assert is_log(cluster, await outcomes(api, "crm"), failed=2, delivered=3)


async def test_an_event_is_given_up_and_its_log_expires(
    cluster: SimCluster, receiver: Receiver, api: httpx.AsyncClient
) -> None:
    receiver.down.add("crm")
    await publish(api, 1)
    await trio.sleep(1.2 * sum(hooks.RETRY) + 600)  # each pause may grow by a fifth
    receiver.down.clear()
    await publish(api, 1)
    await trio.sleep(1)
    assert is_log(cluster, await outcomes(api, "crm"), failed=7, delivered=1)
    await trio.sleep(8 * 86_400)
    assert await outcomes(api, "crm") == []


async def test_a_tenant_reaches_only_its_own_endpoints(receiver: Receiver, api: httpx.AsyncClient) -> None:
    await publish(api, 1)
    await trio.sleep(1)
    assert (await api.delete("/endpoints/mail")).status_code == 204
    await publish(api, 1)
    await trio.sleep(1)
    assert (len(receiver.events["crm"]), len(receiver.events["mail"])) == (2, 1)
    assert (await api.get("/endpoints")).json() == {"crm": f"{RECEIVER}/crm"}
    api.headers["Authorization"] = "Bearer two"
    assert ((await api.get("/endpoints")).json(), await outcomes(api, "crm")) == ({}, [])
    assert (await api.put("/endpoints/x", json={"url": "http://other.invalid", "secret": SECRET})).status_code == 409
    api.headers["Authorization"] = "Bearer three"
    assert (await api.get("/endpoints")).status_code == 401
