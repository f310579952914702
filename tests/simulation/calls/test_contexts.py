"""Work has the context variables of its own call, or those of the node."""

from contextvars import ContextVar

import pytest
import trio

from swimring import Instrument, Reply, Request, Service
from swimring.recipes import Cache
from tests.support.calls.caller_and_servers import with_a_caller

tenant = ContextVar("tenant", default="none")


async def sign_in(request, call_next):
    tenant.set(request.key)
    return await call_next(request)


@pytest.mark.quick
@pytest.mark.parametrize("pause", [0.0, 0.01])
def test_the_source_of_a_reply_and_the_observers_never_see_the_tenant_of_another_call(pause):
    app, observed = Service("app"), set()

    class Observer(Instrument):
        def handler_finished(self, ns, cmd, key, outcome, seconds):
            observed.add((key, tenant.get()))

    async def rows():
        yield tenant.get().encode()

    @app.on("export")
    async def export(request: Request) -> Reply[None]:
        if pause:
            await trio.sleep(pause)
        return Reply(None, {"rows": rows()})

    @app.on("work")
    async def work(request: Request) -> None:
        await trio.sleep(0.01)

    @with_a_caller(app, middleware=[sign_in])
    async def _(caller, cluster):
        async def fetch():
            async with caller.open(export, "ada") as call:
                assert await (await call.result()).streams["rows"].receive() == b"ada"

        cluster.nodes[0].node._instruments.add(Observer())
        for _ in range(3):
            async with trio.open_nursery() as nursery:
                for _ in range(4):
                    nursery.start_soon(caller.call, work, "bob")
                    nursery.start_soon(fetch)

    assert ("bob", "bob") in observed
    assert all(seen in {key, "none"} for key, seen in observed)


@pytest.mark.parametrize("is_function", [False, True])
def test_the_source_of_a_reply_has_its_tenant_after_the_answer_has_waited_for_credit(is_function):
    app = Service("app")

    async def rows():
        yield tenant.get().encode()

    async def send_rows(stream):
        await stream.send(tenant.get().encode())

    @app.on("export")
    async def export(request: Request) -> Reply[bytes]:
        return Reply(bytes(900_000), {"rows": send_rows if is_function else rows()})

    @with_a_caller(app, middleware=[sign_in])
    async def _(caller, cluster):
        async def fetch(name):
            async with caller.open(export, name) as call:
                assert await (await call.result()).streams["rows"].receive() == name.encode()

        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(fetch, f"tenant {number}")


@pytest.mark.parametrize("options", [{"replicas": 1}, {"durable": True}])
def test_no_queue_connection_or_idle_worker_has_the_context_of_the_call_that_needed_it_first(options):
    app, started = Service("app"), []
    counts = app.own_keys(int, **options)

    class Spawns(trio.abc.Instrument):
        def task_spawned(self, task):
            started.append(task)

    @app.on("ping")
    async def ping(request: Request) -> None:
        pass

    @app.on("write", once=False)
    async def write(request: Request) -> None:
        tenant.set("ada")
        counts.of(request).state += 1
        await counts.of(request).checkpoint()
        for name in ("n1", "n2", "n3", "n4", "n5"):
            await request.node.peer(name).call(ping)

    @with_a_caller(app, servers=5)
    async def _(caller, cluster):
        trio.lowlevel.add_instrument(Spawns())
        await caller.call(write, "k")
        assert {task.name for task in started} & {"swimring storage", "swimring replication"}
        assert [task.name for task in started if tenant in task.context] == []


def test_a_shared_load_has_the_context_of_its_first_caller():
    async def load(key: str) -> str:
        return tenant.get()

    cache = Cache("cache", str, load=load, fresh_for=1)

    @with_a_caller(cache, middleware=[sign_in])
    async def _(caller, cluster):
        assert [await cache.get(caller, name) for name in ("ada", "bob")] == ["ada", "bob"]


def test_all_runs_of_a_health_check_share_one_task_and_its_context():
    app, runs = Service("app"), []
    count = ContextVar("count", default=0)

    @app.health_check(every=1)
    async def database(node) -> None:
        runs.append((trio.lowlevel.current_task(), count.get()))
        count.set(count.get() + 1)
        if len(runs) == 2:
            raise OSError("an ordinary failure")

    @with_a_caller(app)
    async def _(caller, cluster):
        await trio.sleep(6)

    assert runs[:5] == [(runs[0][0], number) for number in range(5)]
