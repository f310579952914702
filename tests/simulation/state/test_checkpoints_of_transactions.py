"""A checkpoint saves nothing in a transaction. One whose error would undo it is refused, and no other."""

from dataclasses import dataclass

import pytest
import trio

from swimring import HandlerFailed, Reminder, Request, Service
from swimring.errors import LocalProtocolError
from swimring.recipes import KeyValue


@dataclass
class Login:
    failures: int = 0


class Logins:
    def __init__(self, **options):
        self.app = Service("logins")
        self.keys = self.app.own_keys(Login, durable=True)
        self.attempts = self.keys.records("attempts", str)

        @self.app.on("act", once=True, cancellable=True, **options)
        async def act(request: Request, steps: str) -> None:
            await self.take(request, steps)

        @self.app.on("show", idempotent=True)
        async def show(request: Request) -> tuple[int, int]:
            return request.own.state.failures, len(await self.attempts.of(request).page())

        self.act, self.show = act, show

    async def take(self, request, steps):
        own = self.keys.of(request)
        for step in steps.split():
            match step:
                case "count":
                    own.state.failures += 1
                case "record":
                    self.attempts.of(request).append("wrong")
                case "assign":
                    own.state = Login(7)
                case "raise":
                    raise ValueError("wrong password")
                case _:
                    await getattr(own, step)()


@pytest.mark.parametrize("pure", [False, True])
async def test_only_an_error_that_undoes_a_checkpoint_is_replaced(cluster, pure):
    logins = Logins(pure=pure)
    [only] = await cluster.start(1, logins.app)
    for steps in "count checkpoint raise", "record checkpoint raise", "assign checkpoint count raise":
        with pytest.raises(HandlerFailed, match="return instead of raising"):
            await only.node.call(logins.act, "ada", steps)
    for steps in "count raise", "checkpoint raise", "delete assign checkpoint raise":
        with pytest.raises(ValueError, match="wrong password"):
            await only.node.call(logins.act, "ada", steps)
    assert await only.node.call(logins.show, "ada") == (0, 0)
    await only.node.call(logins.act, "ada", "count record checkpoint")
    assert await only.node.call(logins.show, "ada") == (1, 1)


async def test_a_reminder_is_refused_too_and_its_own_error_is_the_cause(cluster, caplog):
    logins = Logins()

    @logins.keys.on_reminder("audit", once=True)
    async def audit(request: Request, reminder: Reminder) -> None:
        if reminder.attempt == 1:
            await logins.take(request, "count checkpoint raise")

    @logins.app.on("plan")
    async def plan(request: Request) -> None:
        await request.own.remind("audit", after=0)

    [only] = await cluster.start(1, logins.app)
    await only.node.call(plan, "ada")
    await trio.sleep(10)
    [error] = [record.exc_info[1] for record in caplog.records if record.exc_info]
    assert (type(error), type(error.__cause__)) == (LocalProtocolError, ValueError)
    assert await only.node.call(logins.show, "ada") == (0, 0)


@pytest.mark.parametrize("once", [False, True])
async def test_the_checkpoints_and_assignments_of_a_recipe_refuse_nothing(cluster, once):
    store = KeyValue("store", int, durable=True)
    rung = []

    @store.on("put_and_fail", once=True)
    async def put_and_fail(request: Request) -> None:
        await store.of(request).put(2)
        raise ValueError("declined")

    @store.on("end", once=once, cancellable=once or None)
    async def end(request: Request, reminds: bool) -> None:
        await store.of(request).delete()
        if reminds:
            await request.own.remind("ring", after=1)

    @store.slots.on_reminder("ring", once=True)
    async def ring(request: Request, reminder: Reminder) -> None:
        rung.append(store.of(request).exists)

    [only] = await cluster.start(1, store)
    for reminds in False, True:
        await store.put(only.node, "k", 1)
        with pytest.raises(ValueError, match="declined"):
            await only.node.call(put_and_fail, "k")
        await only.node.call(end, "k", reminds)
        await trio.sleep(2)
        assert await store.get(only.node, "k") is None
    assert rung == [False]
