"""The four ways to use a cluster, behind one blocking interface: a node, a client, the blocking client, and HTTP."""

import inspect
import json
import socket
from collections import ChainMap
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager, contextmanager
from functools import partial

import anyio
import httpx
from anyio.from_thread import start_blocking_portal
from fastapi import FastAPI

from swimring import asgi, open_node
from swimring.asgi.server.web_server import open_web_server
from swimring.client import connect, connect_blocking
from tests.support.recipes.crossed_features import FEATURES, Item, endpoint_of, services, source
from tests.support.web.asgi_program import read_event

WAYS = ("node", "client", "blocking", "http")
WITHIN = 90.0
"""Seconds after which one call has hung, also on a busy machine."""


class Operation:
    """A method of a service, or a handler if the service has no method of that name.

    Its first parameter is the key. The last of its other required ones takes the item, or the name of the item if the
    feature shows only names. Those in between take a label. The options of the feature fill parameters by name.
    """

    def __init__(self, feature, service, name):
        self._feature, self._service, self._name = feature, service, name
        self._method = method if inspect.ismethod(method := getattr(service, name, None)) else None
        if self._method is None:
            self._key, *others = list(inspect.signature(endpoint_of(service, name).function).parameters.values())
        else:
            _caller, self._key, *others = inspect.signature(self._method).parameters.values()
        self._options = {one.name: feature.options[one.name] for one in others if one.name in feature.options}
        required = (one for one in others if one.default is one.empty and one.kind is not one.VAR_KEYWORD)
        self.required = [one for one in required if one.name not in self._options]

    def _values(self, fields, make):
        if not self.required:
            return []
        value = fields["name"] if self._feature.kind is str else make(**fields)
        return [fields["name"].upper()] * (len(self.required) - 1) + [value]

    def call(self, caller, key, fields=None):
        """Return the coroutine or the block of a typed call."""
        function = self._method or (lambda caller, *args, **kwargs: caller.call(self._endpoint, *args, **kwargs))
        return function(caller, key, *self._values(fields, Item), **self._options)

    @property
    def _endpoint(self):
        return endpoint_of(self._service, self._name)

    def request(self, web, route, key, fields=None):
        """Request a route whose fields are named as the parameters. Return its answer, or the block of its stream."""
        endpoint = endpoint_of(self._service, route)
        named = zip([self._key, *self.required], [key, *self._values(fields, dict)], strict=True)
        key_field, *others = ({one.name: [value] if one.kind is one.VAR_POSITIONAL else value} for one, value in named)
        has_key_field = self._key.name in endpoint.signature.fields
        sent = ChainMap(key_field if has_key_field else {}, self._options, *others)
        if endpoint.has_items:
            return web.events(route, **sent, **({} if has_key_field else {"key": key}))
        return web.post(route, None if has_key_field else key, **sent)


def _operations_of_put(way, feature, service, key, fields):
    """Return the operations of a put. If none of them takes the item, the service finds it in `source`."""
    operations = [Operation(feature, service, name) for name in feature.put.split()]
    if not feature.holds and not any(one.required for one in operations):
        way.put(FEATURES["store"], source, f"{service.name} {key}", fields)
    return operations


class Typed:
    """Calls the methods of services. ``run`` and ``enter`` pass a caller to a function, and block."""

    def __init__(self, run, enter):
        self.run, self._enter = run, enter

    def put(self, feature, service, key, fields):
        operations = _operations_of_put(self, feature, service, key, fields)
        return [(self._enter if feature.holds else self.run)(one.call, key, fields) for one in operations][-1]

    def get(self, feature, service, key):
        async def read(caller):
            reading = Operation(feature, service, feature.get).call(caller, key)
            if inspect.iscoroutine(reading):
                return await reading
            async with reading as items:
                return await anext(items)

        return self.run(read)


def through_portal(portal, caller):
    async def run(function, *arguments):
        with anyio.fail_after(WITHIN):
            return await function(caller, *arguments)

    def enter(function, *arguments):
        return portal.wrap_async_context_manager(function(caller, *arguments))

    return Typed(partial(portal.call, run), enter)


class Web:
    """Calls the routes of one service."""

    def __init__(self, client, service=""):
        self._client, self.service = client, service

    def of(self, service):
        return Web(self._client, service.name)

    def put(self, feature, service, key, fields):
        if callable(feature.web_put):
            return feature.web_put(self.of(service), key)
        routes = zip(_operations_of_put(self, feature, service, key, fields), feature.web_put.split(), strict=True)
        return [one.request(self.of(service), route, key, fields) for one, route in routes][-1]

    def get(self, feature, service, key):
        answer = Operation(feature, service, feature.get).request(self.of(service), feature.web_get, key)
        if not isinstance(answer, AbstractContextManager):
            return answer
        with answer as first:
            return first

    def post(self, command, key=None, /, **fields):
        answer = self._client.post(f"/{self.service}/{command}", params={"key": key} if key else {}, json=fields)
        assert answer.status_code == 200, answer.text
        return answer.json()

    @contextmanager
    def events(self, command, /, **fields):
        """Open a stream, and wait for its first item, which the block gets."""
        query = {name: value if isinstance(value, str) else json.dumps(value) for name, value in fields.items()}
        with self._client.stream("GET", f"/{self.service}/{command}", params=query) as answer:
            assert answer.status_code == 200, answer.read()
            lines = answer.iter_lines()
            events = filter(None, iter(lambda: read_event("\n".join(iter(partial(next, lines), ""))), ...))
            event = next(one for one in events if one.name != "position")
            assert event.name == "message", event
            yield event.data

    def first_event(self, command, /, **fields):
        with self.events(command, **fields) as item:
            return item


@asynccontextmanager
async def _node_with_routes(bound, offered, settings):
    program = FastAPI()
    program.include_router(asgi.routes(*services, any_key=True))
    async with open_node(*offered, **settings) as node, open_web_server(program, bound, node):
        yield node


class Ways:
    """A node with a web server on Trio, a client on asyncio and a blocking one, each in a thread of this process."""

    def __init__(self, stack, offered, settings):
        self._stack, self._settings = stack, {**settings, "listen": "127.0.0.1:0"}
        self._trio = stack.enter_context(start_blocking_portal("trio"))
        bound = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        url = f"http://127.0.0.1:{bound.getsockname()[1]}"
        self.node = self._enter(_node_with_routes(bound, offered, {**self._settings, "join": ["127.0.0.1:1"]}))
        self.address = str(self.node.me.address)
        on_asyncio = stack.enter_context(start_blocking_portal("asyncio"))
        client = stack.enter_context(on_asyncio.wrap_async_context_manager(connect(self.address)))
        blocking = stack.enter_context(connect_blocking(self.address))
        self._by_name = {
            "node": through_portal(self._trio, self.node),
            "client": through_portal(on_asyncio, client),
            "blocking": Typed(blocking.within(WITHIN).run, blocking.enter),
            "http": Web(stack.enter_context(httpx.Client(base_url=url, timeout=WITHIN, trust_env=False))),
        }
        self._waiting = [self._by_name["node"].run, self._by_name["client"].run, blocking.run]

    def __getitem__(self, name):
        return self._by_name[name]

    def _enter(self, block):
        return self._stack.enter_context(self._trio.wrap_async_context_manager(block))

    def add_node(self):
        """Start another node with all services in this process."""
        self._enter(open_node(*services, **self._settings, join=[self.address]))

    def wait_ring(self, service, *, nodes):
        for run in self._waiting:
            run(lambda caller: caller.wait_ring(service, nodes=nodes))


@contextmanager
def open_ways(*offered, **settings):
    with ExitStack() as stack:
        yield Ways(stack, offered, settings)
