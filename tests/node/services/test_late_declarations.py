"""What a service declares while it runs takes effect, or the log says that it does not."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import trio

from swimring import Blocked, CallNext, ConfigError, NodeView, Rate, Reminder, Request, Service, open_node
from swimring.testing import run_simulation
from tests.support.simulation.settled_cluster import settled_cluster

pytestmark = pytest.mark.slow


def test_handlers_state_reminders_and_middleware_of_a_running_service_take_effect() -> None:
    app, seen = Service("s"), []

    async def scenario() -> None:
        async with settled_cluster(2, app) as (_, [one, _two]):
            node = one.node

            @app.default
            async def other(request: Request) -> str:
                return "default"

            assert await node.request({"ns": "s", "cmd": "add"}) == "default"
            counts = app.own_keys(int, replicas=1)

            @app.on("add", once=True)
            async def add(request: Request) -> int:
                counts.of(request).state += 1
                await counts.of(request).remind("ring", after=1)
                return counts.of(request).state

            @counts.on_reminder("ring", once=False)
            async def ring(request: Request, reminder: Reminder) -> None:
                seen.append("reminder")

            assert {result.value for result in (await node.call_many(add, list("abcdef"))).values()} == {1}
            await trio.sleep(2)
            assert seen == ["reminder"] * 6

            @app.on("closed", rate=Rate(0))
            async def closed(request: Request) -> None:
                pass

            with pytest.raises(Blocked):
                await node.call(closed)

            @app.middleware
            async def refuse(request: Request, call_next: CallNext) -> object:
                raise PermissionError

            with pytest.raises(PermissionError):
                await node.call(add, "a")

    run_simulation(scenario, seed=1)
    assert app.observers == []


async def test_a_handler_may_be_declared_in_another_thread_and_a_late_resource_is_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    app = Service("s")

    async def greet(request: Request) -> str:
        return "hello"

    def pool(node: NodeView) -> nullcontext[None]:
        return nullcontext()

    async with open_node(app, listen="127.0.0.1:0", join=["127.0.0.1:1"]) as node:
        late = await trio.to_thread.run_sync(app.on("greet"), greet)
        assert await node.call(late) == "hello"
        app.resource(pool)
        with pytest.raises(ConfigError, match="before the service runs"):
            app.own_keys(int, durable=True)
    assert "its new resource takes effect at its next start" in caplog.text
