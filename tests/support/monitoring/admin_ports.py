"""Simulated nodes with the routes of an admin port that has ``--admin-inspect``."""

import json
from contextlib import ExitStack
from functools import partial

import trio
import trio.testing

from swimring.admin.http import AdminRoutes
from swimring.admin.http.http_types import HttpRequest
from swimring.admin.http.inspection_right import InspectionRight

TOKEN = "a-token-that-nobody-guesses"
WITH_TOKEN = {"authorization": f"Bearer {TOKEN}"}


class Port:
    """The admin port of one simulated node."""

    def __init__(self, member, routes):
        self.member = member
        self.node = member.node
        self.routes = routes

    async def respond(self, path, headers, **query):
        return await self.routes.respond(HttpRequest(method="GET", path=path, query=query, headers=headers))

    async def read(self, path, headers=WITH_TOKEN, **query):
        response = await self.respond(path, headers, **query)
        assert response.status == 200, response.body
        return json.loads(response.body)

    async def groups(self):
        return (await self.read("/api/cluster", {}))["findings"]

    async def findings(self):
        """Return by check its verdict, and then the names of its subjects."""
        return {
            group["check"]: [group["verdict"], *(each["name"] for case in group["cases"] for each in case["subjects"])]
            for group in await self.groups()
        }


async def observe(routes, node):
    with ExitStack() as stack:
        for observer in routes.instruments:
            stack.enter_context(node.observed_by(observer))
        routes.attach(node)
        await trio.sleep_forever()


class Ports:
    """Gives each process of a cluster a port of its own, also after a restart: pass ``beside=ports.serve``."""

    def __init__(self):
        self._routes = {}

    async def serve(self, node):
        routes = self._routes[node.name] = AdminRoutes()
        await observe(routes, node)

    def of(self, member):
        return Port(member, self._routes[member.name])


async def start_ports(cluster, count, *services, **settings):
    ports = []
    for _ in range(count):
        routes = AdminRoutes(inspection=InspectionRight(token=TOKEN.encode()))
        (member,) = await cluster.start(1, *services, beside=partial(observe, routes), **settings)
        ports.append(Port(member, routes))
    await cluster.settled()
    await trio.testing.wait_all_tasks_blocked()
    return ports
