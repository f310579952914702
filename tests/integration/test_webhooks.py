"""examples/webhooks on three processes with PostgreSQL, under a kill and a rolling restart."""

import signal
from contextlib import AsyncExitStack, suppress

import httpx
import hypercorn.trio
import pytest
import trio

from examples.webhooks.receiver import SECRET, Receiver
from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import EXAMPLES, environment, started

pytestmark = pytest.mark.slow

ENDPOINTS = "crm", "mail", "billing"


class Fleet:
    """The nodes, and a tenant who repeats each request at another node until it has an answer."""

    def __init__(self, stack, storage, http):
        self._stack, self._storage, self._http = stack, storage, http
        self.nodes, self.urls = {}, {}
        self.accepted = 0

    async def start(self, name):
        join, port = [await node.wait_address() for node in self.nodes.values()], free_port()
        command = "run", "examples.webhooks.services:services", "--web", "examples.webhooks.web:web"
        command += "--cluster", "webhooks", "--name", name, "--listen", "127.0.0.1:0", "--admin", "off"
        command += "--http", f"127.0.0.1:{port}", "--storage", self._storage, "--join", (*join, "127.0.0.1:1")[0]
        environ = environment() | {"WEBHOOK_TOKENS": "token=acme", "WEBHOOK_HOSTS": "127.0.0.1"}
        node = await self._stack.enter_async_context(started(*command, cwd=EXAMPLES.parent, environ=environ))
        await node.wait_said("answers HTTP")
        self.nodes[name], self.urls[name] = node, f"http://127.0.0.1:{port}/v1"

    async def stop(self, name, number):
        node = self.nodes.pop(name)
        node.signal(number)
        await node.wait_ended()
        del self.urls[name]

    async def ask(self, method, path, name, body):
        headers = {"Authorization": "Bearer token", "Idempotency-Key": name}
        while True:
            for url in [*self.urls.values()]:
                with suppress(httpx.TransportError):
                    answer = await self._http.request(method, url + path, json=body, headers=headers)
                    if answer.status_code < 500:
                        return answer.raise_for_status()
            await trio.sleep(0.1)

    async def publish_until(self, is_over):
        while not is_over.is_set():
            answer = await self.ask("POST", "/events", f"event {self.accepted}", {"kind": "order.paid", "data": None})
            self.accepted += 1
            assert answer.json() == self.accepted
            await trio.sleep(0.1)

    async def wait_more_accepted(self):
        goal = self.accepted + 5
        while self.accepted < goal:  # noqa: ASYNC110 - another task counts
            await trio.sleep(0.05)


async def test_each_endpoint_gets_each_event_first_in_order(postgres):
    receiver, is_over = Receiver(), trio.Event()
    config = hypercorn.Config.from_mapping(bind="127.0.0.1:0", errorlog=None)
    with trio.fail_after(3 * HANGS):
        async with trio.open_nursery() as nursery, httpx.AsyncClient(trust_env=False, timeout=None) as http:
            [target] = await nursery.start(hypercorn.trio.serve, receiver.program(), config)
            async with AsyncExitStack() as stack:
                fleet = Fleet(stack, postgres.url(postgres.new_database()), http)
                for name in "abc":
                    await fleet.start(name)
                for name in ENDPOINTS:
                    await fleet.ask("PUT", f"/endpoints/{name}", name, {"url": f"{target}/{name}", "secret": SECRET})
                published = trio.Event()

                async def publish():
                    await fleet.publish_until(is_over)
                    published.set()

                nursery.start_soon(publish)
                await fleet.wait_more_accepted()
                async with connect(await fleet.nodes["a"].wait_address()) as mesh:
                    victim = mesh.lookup("acme/crm", service="endpoints").name
                for name, number in (victim, signal.SIGKILL), *((name, signal.SIGTERM) for name in "abc"):
                    await fleet.stop(name, number)
                    await fleet.start(name)
                    await fleet.wait_more_accepted()
                is_over.set()
                await published.wait()
                while any(fleet.accepted not in receiver.events[name].values() for name in ENDPOINTS):  # noqa: ASYNC110
                    await trio.sleep(0.1)
            nursery.cancel_scope.cancel()
    assert [[*receiver.events[name].values()] for name in ENDPOINTS] == [[*range(1, fleet.accepted + 1)]] * 3
