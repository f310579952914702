"""A program for each place in which code of a user runs. It makes a given mistake for the key ``bad``.

`PLACES` at the end is the table of them. Give each new place a row there.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import trio

from swimring import Channel, Instrument, Reminder, Reply, Request, Service, upgrade
from swimring.codec import register
from swimring.recipes import Cache, Schedule, Step, WorkflowRun, Workflows
from swimring.testing.world.runtime.task_gate import current_host
from tests.support.simulation.awkward_outcomes import OUTCOMES
from tests.support.simulation.supervisor import KILLED_AFTER

BAD = "bad"
GOOD = [f"good {number}" for number in range(6)]


class Mistake:
    def __init__(self, kind, processes=None):
        """``kind`` is one of `OUTCOMES`, or: raises, unencodable, hangs, exits, stalls."""
        self.kind = kind
        self.hosts = set()
        """The machines whose version of the program has it."""
        self.times = 0
        self._processes = processes

    def _applies(self, key):
        return key == BAD and current_host() in self.hosts

    def make_now(self, key):
        """Return 1, or make the mistake. A function without ``await`` hangs by stalling its process."""
        if not self._applies(key):
            return 1
        self.times += 1
        if self.kind in OUTCOMES:
            made = OUTCOMES[self.kind].make()
            if isinstance(made, BaseException):
                raise made
            return made
        if self.kind == "raises":
            raise RuntimeError("a mistake")
        if self.kind != "unencodable":
            self._processes.stop(current_host(), killed_after=0 if self.kind == "exits" else KILLED_AFTER)
        return object()

    async def make(self, key):
        if not self._applies(key) or self.kind not in {"hangs", "exits", "stalls"}:
            return self.make_now(key)
        if self.kind == "hangs":
            self.times += 1
        else:
            self.make_now(key)
        return await trio.sleep_forever()


class Place:
    """A service with durable keys. `begin` orders work once, and `result` returns 1 when that work is done."""

    sends_result = True
    """Whether swimring encodes what the code returns."""
    fails_work = True
    """Whether the mistake keeps the work from being done."""
    ends_node = False

    def __init__(self, mistake):
        self.mistake = mistake
        self.app = Service("app")
        self.options = {}
        """For the node that serves it."""
        self.server = None
        self.declare()

    def declare(self, **options):
        self.keys = self.app.own_keys(int, durable=True, **options)

        @self.app.on("work", idempotent=True)
        async def work(request: Request) -> Any:
            return await self.handle(request)

        @self.app.on("read", idempotent=True)
        async def read(request: Request) -> int:
            return self.keys.of(request).state

        self.work, self.read = work, read

    async def handle(self, _request):
        return 1

    async def begin(self, node, key):
        """Do nothing: the work of a call is asked for anew each time."""

    async def result(self, node, key):
        return await node.call(self.work, key)

    async def look(self, node, key):
        """Make another, harmless call of the key."""
        await node.call(self.read, key)

    def shown_cause(self):
        """Return what the log has to name after one of `OUTCOMES`; None if no line is due."""
        return OUTCOMES[self.mistake.kind].logged_as

    async def try_work(self, node, key):
        """Order the work, give it time, and return its `result`."""
        await self.begin(node, key)
        await trio.sleep(2)
        return await self.result(node, key)


class InHandler(Place):
    async def handle(self, request):
        return await self.mistake.make(request.key)


class InStream(Place):
    def declare(self):
        super().declare()

        @self.app.on("items", idempotent=True)
        async def items(request: Request) -> AsyncIterator[Any]:
            yield 0
            await trio.sleep(0.1)
            yield await self.mistake.make(request.key)

        self.items = items

    async def result(self, node, key):
        async with node.open(self.items, key) as items:
            return sum([item async for item in items])


class InInitial(Place):
    def declare(self):
        async def initial(key):
            return await self.mistake.make(key)

        super().declare(initial=initial)

    async def handle(self, request):
        await self.keys.of(request).checkpoint()
        return self.keys.of(request).state


class InMiddleware(Place):
    def declare(self):
        super().declare()

        @self.app.middleware
        async def around(request, call_next):
            made = await self.mistake.make(request.key) if request.message["cmd"] == "work" else 1
            return await call_next(request) if made == 1 else made


class InReminder(Place):
    def declare(self):
        super().declare()

        @self.keys.on_reminder("later", once=False)
        async def later(request: Request, _reminder: Reminder) -> None:
            self.keys.of(request).state = await self.mistake.make(request.key)

    async def handle(self, request):
        await self.keys.of(request).remind("later", after=0.5)

    async def begin(self, node, key):
        await node.call(self.work, key)

    async def result(self, node, key):
        return await node.call(self.read, key)


class WithoutTraceback(Place):
    """The log has only the type of the error, also for a group."""

    def shown_cause(self):
        is_group = self.mistake.kind in {"stray in a group", "stray and a bug"}
        return "ExceptionGroup" if is_group else super().shown_cause()


class InUpgrade(WithoutTraceback):
    def declare(self):
        def up(old):
            return {**old, "number": self.mistake.make_now(old["key"])}

        @upgrade(2, up, down=lambda new: new)
        @dataclass
        class State:
            key: str = ""
            number: int = 1

        keys = self.app.own_keys(State, durable=True, idle=0.1)

        @self.app.on("store", idempotent=True)
        async def store(request: Request) -> None:
            keys.of(request).state = State(request.key)
            await keys.of(request).checkpoint()

        @self.app.on("work", idempotent=True)
        async def work(request: Request) -> int:
            await trio.lowlevel.checkpoint()
            return keys.of(request).state.number

        self.store = store
        self.work = self.read = work

    async def begin(self, node, key):
        hosts, self.mistake.hosts = self.mistake.hosts, set()  # an earlier version has stored the state
        await node.call(self.store, key)
        await trio.sleep(0.3)
        self.mistake.hosts = hosts


class InWorkflow(Place):
    def declare(self):
        self.app = Workflows("app", tries=2, step_within=5)

        @self.app.workflow("flow")
        async def flow(run: WorkflowRun, name: str) -> int:
            await run.sleep(0.5)
            return await self.go_on(run, name)

        self.flow = flow

    async def go_on(self, _run, name):
        return await self.mistake.make(name)

    async def begin(self, node, key):
        await self.flow.start(node, key, key)

    async def result(self, node, key):
        return (await self.app.status(node, key)).status == "done" and await self.flow.result(node, key)

    async def look(self, node, key):
        await self.app.status(node, key)


class InStep(InWorkflow):
    async def go_on(self, run, name):
        async def act(_step: Step, name: str) -> int:
            return await self.mistake.make(name)

        return await run.step(act, name)


class InJob(Place):
    def declare(self):
        self.app = Schedule("app", durable=True)
        self.done = set()

        async def job(run):
            await trio.sleep(0.5)
            await run.save(await self.mistake.make(run.name))
            self.done.add(run.name)

        for name in BAD, *GOOD:
            self.app.run(name, every=365 * 86_400)(job)

    async def begin(self, node, key):
        await self.app.start(node, key)

    async def result(self, _node, key):
        return key in self.done

    async def look(self, node, key):
        await self.app.status(node, key)


class InCacheLoad(Place):
    def declare(self):
        self.app = Cache("app", int, load=self.mistake.make, fresh_for=60)

    async def result(self, node, key):
        return await self.app.get(node, key)

    look = result


class WithoutKey(Place):
    """Code that runs again and again for no key. It makes the mistake until work for a good key is tried."""

    sends_result = False
    has_run = False

    async def run_once(self):
        made = await self.mistake.make(BAD)
        self.has_run = True
        return made

    async def try_work(self, _node, key):
        if key != BAD:
            self.mistake.hosts = set()
        self.has_run = False
        await trio.sleep(20)
        return int(self.has_run)


class InHealthCheck(WithoutKey):
    def declare(self):
        super().declare()

        @self.app.health_check(every=5)
        async def check(_node):
            return await self.run_once()


class InResource(Place):
    sends_result = False
    ends_node = True

    def declare(self):
        super().declare()

        @self.app.resource
        @asynccontextmanager
        async def connection(_node):
            yield await self.mistake.make(BAD)


class InTask(WithoutKey):
    def declare(self):
        @self.app.task
        async def loop(_node):
            while True:
                await trio.sleep(0.5)
                await self.run_once()


class InWaitingHandler(Place):
    async def handle(self, request):
        await trio.sleep(0.01)
        return await self.mistake.make(request.key)


class InHandlerWithoutState(InWaitingHandler):
    def declare(self):
        @self.app.on("work")
        async def work(request: Request) -> Any:
            return await self.handle(request)

        self.work = work


class InTransaction(InWaitingHandler):
    def declare(self):
        super().declare()

        @self.app.on("transact", once=True, cancellable=True)
        async def transact(request: Request) -> Any:
            self.keys.of(request).state += 1
            return await self.handle(request)

        self.work = transact


class InChannel(InStream):
    def declare(self):
        @self.app.on("items")
        async def items(channel: Channel[int, Any]) -> None:
            await channel.send(0)
            await trio.sleep(0.1)
            await channel.send(await self.mistake.make(channel.request.key))

        self.items = items


class InCast(Place):
    sends_result = False

    def declare(self):
        self.done = {}

        @self.app.on("work")
        async def work(request: Request) -> None:
            self.done[request.key] = await self.mistake.make(request.key)

    async def begin(self, node, key):
        await node.cast({"ns": "app", "cmd": "work", "key": key})

    async def result(self, _node, key):
        return self.done.get(key)


class InReplySource(Place):
    def declare(self):
        @self.app.on("work")
        async def work(request: Request) -> Reply[int]:
            return Reply(1, streams={"data": self.source(request.key)})

        self.work = work

    async def source(self, key):
        yield b"first"
        await trio.sleep(0.01)
        made = await self.mistake.make(key)
        yield b"last" if made == 1 else made

    async def result(self, node, key):
        async with node.open(self.work, key) as call:
            reply = await call.result()
            async for _ in reply.streams["data"]:
                pass
        return 1


class InReplyFunction(InReplySource):
    sends_result = False

    def source(self, key):
        return lambda _stream: self.mistake.make(key)


class InUploadSource(InReplySource):
    """A handler uploads to its own node."""

    def declare(self):
        @self.app.on("take")
        async def take(request: Request) -> int:
            async for _ in request.streams["data"]:
                pass
            return 1

        @self.app.on("work")
        async def work(request: Request) -> int:
            return await request.node.call(take.with_streams(data=self.source(request.key)), "other")

        self.work = work

    result = Place.result


class InRefusingCode(Place):
    """Code that looks at a message. Its error refuses that message, and only the caller sees it."""

    sends_result = False

    def shown_cause(self):
        return None


class InPredicate(InRefusingCode):
    def declare(self):
        @self.app.on({"cmd": "work", "word": self.mistake.make_now})
        async def work(request: Request, word: str) -> int:
            return 1

    async def result(self, node, key):
        return await node.request({"ns": "app", "cmd": "work", "key": key, "word": key})


def word_class(*, dump, load):
    """Return a new class with that serializer."""

    class Word:
        def __init__(self, text):
            self.text = text

    register(Word, dump=lambda word: dump(word.text), load=lambda text: Word(load(text)))
    return Word


class InSerializerLoad(InRefusingCode):
    def declare(self):
        word = word_class(dump=str, load=self.mistake.make_now)

        @self.app.on("work")
        async def work(request: Request, word: word) -> int:
            return 1

    result = InPredicate.result


class InSerializerDump(Place):
    def declare(self):
        word = word_class(dump=self.mistake.make_now, load=str)

        @self.app.on("work")
        async def work(request: Request) -> word:
            return word(request.key)

    async def result(self, node, key):
        return await node.request({"ns": "app", "cmd": "work", "key": key})


class InSerializerOfState(Place):
    """The state is encoded for its save, and decoded when the key opens again."""

    def declare(self):
        word = self.word_class()

        @dataclass
        class State:
            last: word | None = None

        keys = self.app.own_keys(State, durable=True, idle=0.1)

        @self.app.on("work", once=False)
        async def work(request: Request) -> int:
            keys.of(request).state.last = word(request.key)
            await keys.of(request).checkpoint()
            return 1

        self.work = work

    def word_class(self):
        return word_class(dump=self.mistake.make_now, load=str)


class InDeserializerOfState(InSerializerOfState):
    sends_result = False

    def word_class(self):
        return word_class(dump=str, load=self.mistake.make_now)

    def shown_cause(self):
        return ""  # the line is about the stored state, and need not name the type of the error

    async def begin(self, node, key):
        hosts, self.mistake.hosts = self.mistake.hosts, set()  # an earlier version has stored the state
        await node.call(self.work, key)
        await trio.sleep(1)
        self.mistake.hosts = hosts


class InPredicateOfKeys(InRefusingCode):
    def declare(self):
        super().declare(keys=self.mistake.make_now)

    async def handle(self, request):
        return self.keys.of(request).state + 1


class InGauge(Place):
    def declare(self):
        super().declare()

        @self.app.gauge
        def level(_node) -> int:
            return self.mistake.make_now(self.key)

        self.key = None

    async def handle(self, request):
        self.key = request.key
        return self.app.gauges.read(request.node).get("level")


class InInstrument(Place):
    sends_result = False
    fails_work = False

    async def result(self, node, key):
        mistake = self.mistake

        class Observer(Instrument):
            def handler_finished(self, _ns, _cmd, key, *_):
                mistake.make_now(key)

        with self.server.node.observed_by(Observer()):
            return await super().result(node, key)


class InIndex(WithoutTraceback):
    fails_work = False

    def declare(self):
        mistake = self.mistake

        @dataclass
        class State:
            key: str = ""

            @property
            def rank(self) -> int:
                return mistake.make_now(self.key)

        keys = self.app.own_keys(State, durable=True, find_by=["rank"])

        @self.app.on("work", once=False)
        async def work(request: Request) -> int:
            keys.of(request).state.key = request.key
            await keys.of(request).checkpoint()
            return 1

        self.work = work


class InKeyResource(Place):
    """The mistake is made at the ``stage`` of the resource: its set-up, a task of its own, or its exit."""

    sends_result = False
    stage = "set-up"

    def declare(self):
        super().declare()
        self.keys.resource(self.opener(lambda request: request.key))

        @self.app.on("use")  # an idempotent call would be repeated for as long as its key closes
        async def use(request: Request) -> int:
            return await self.handle(request)

        self.work = use

    def opener(self, key_of):
        async def beside(key):
            await trio.sleep(0.5)
            await self.mistake.make(key)

        @asynccontextmanager
        async def connection(owner):
            key = key_of(owner)
            if self.stage == "set-up":
                await self.mistake.make(key)
            if self.stage == "task":
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(beside, key)
                    yield
            else:
                yield
            if self.stage == "exit":
                await self.mistake.make(key)

        return connection

    async def handle(self, _request):
        await trio.sleep(3)  # longer than the calls of a key that closes get
        return 1


class InTaskOfKeyResource(InKeyResource):
    stage = "task"

    def shown_cause(self):
        is_swallowed = self.mistake.kind in {"stray", "stray in a group"}  # by the program's own nursery
        return None if is_swallowed else super().shown_cause()


class InExitOfKeyResource(InKeyResource):
    stage = "exit"
    fails_work = False


class InTaskOfResource(InTaskOfKeyResource):
    ends_node = True

    def declare(self):
        Place.declare(self)
        self.app.resource(self.opener(lambda _node: BAD))


class InExitOfResource(InExitOfKeyResource):
    declare = InTaskOfResource.declare


class InRoute(Place):
    sends_result = False
    headers = ""

    def declare(self):
        super().declare()
        self.options["web"] = self.web

    async def web(self, scope, receive, send):
        if scope["type"] == "lifespan":
            await receive()
            await send({"type": "lifespan.startup.complete"})
            await self.during_lifespan()
            await receive()
            await send({"type": "lifespan.shutdown.complete"})
            return
        await self.during_request(scope["path"].removeprefix("/"))
        if scope["type"] == "websocket":
            await send({"type": "websocket.accept"})
            await send({"type": "websocket.close"})
        else:
            await send({"type": "http.response.start", "status": 200, "headers": []})
            await send({"type": "http.response.body"})

    async def during_lifespan(self):
        pass

    async def during_request(self, key):
        await trio.sleep(0.01)
        await self.mistake.make(key)

    async def result(self, _node, key):
        host, port = self.server.web_address.split(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(f"GET /{quote(key)} HTTP/1.1\r\nHost: localhost\r\n{self.headers}\r\n".encode())
            _version, status, *_ = (await stream.receive_some()).split()
        return int(status in {b"200", b"101"})


class InWebSocket(InRoute):
    headers = (
        f"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {'A' * 22}==\r\n"
    )


class InLifespan(InRoute):
    fails_work = False

    async def during_lifespan(self):
        while True:
            await trio.sleep(0.5)
            await self.mistake.make(BAD)

    async def during_request(self, _key):
        pass


PLACES = {
    "handler": InHandler,
    "handler that waits": InWaitingHandler,
    "handler without state": InHandlerWithoutState,
    "transaction": InTransaction,
    "cast": InCast,
    "stream": InStream,
    "channel": InChannel,
    "source of a reply": InReplySource,
    "function of a reply": InReplyFunction,
    "source of an upload": InUploadSource,
    "middleware": InMiddleware,
    "predicate": InPredicate,
    "serializer that loads": InSerializerLoad,
    "serializer that dumps": InSerializerDump,
    "serializer of a state": InSerializerOfState,
    "deserializer of a state": InDeserializerOfState,
    "predicate of keys": InPredicateOfKeys,
    "initial": InInitial,
    "cache load": InCacheLoad,
    "upgrade": InUpgrade,
    "index": InIndex,
    "reminder": InReminder,
    "job": InJob,
    "workflow": InWorkflow,
    "step": InStep,
    "resource of a key": InKeyResource,
    "task of a key's resource": InTaskOfKeyResource,
    "exit of a key's resource": InExitOfKeyResource,
    "health check": InHealthCheck,
    "task": InTask,
    "gauge": InGauge,
    "instrument": InInstrument,
    "resource": InResource,
    "task of a resource": InTaskOfResource,
    "exit of a resource": InExitOfResource,
    "route": InRoute,
    "WebSocket": InWebSocket,
    "lifespan": InLifespan,
}
