"""Programs without a bug, whose plain tests see other answers in a race. Each warning or failure is a false alarm."""

from collections.abc import AsyncIterator

from benchmarks.chaos.planted.power.kit import outside
from benchmarks.chaos.planted.power.tallies import Tally, serve
from swimring import Reminder, Request, Service
from swimring.recipes import Step, WorkflowRun, Workflows


class Occupied(Exception):
    pass


async def test_a_second_run_that_may_win(cluster):
    names = Service("names")
    owners = names.own_keys(str, durable=True)
    flows = Workflows("signups")
    mails = {}

    @names.on("claim", idempotent=True)
    async def claim(request: Request, user: str) -> bool:
        own = owners.of(request)
        own.state = own.state or user
        return own.state == user

    async def mail(step: Step, user: str, text: str) -> None:
        await outside(mails.update, {user: text})

    @flows.workflow("sign_up")
    async def sign_up(run: WorkflowRun, user: str) -> None:
        await run.step(mail, user, "one moment")
        await run.step(mail, user, "welcome" if await run.call(claim, "neo", user) else "sorry")

    node = await serve(cluster, flows, names)
    for user, text in ("ada", "welcome"), ("bob", "sorry"):
        await sign_up.start(node, user, user)
        await sign_up.result(node, user)
        assert mails[user] == text
    assert len(mails) == 2


async def test_a_follower_that_sees_either_state(cluster):
    app = Tally("downloads")

    @app.on("begin", once=True, cancellable=True)
    async def begin(request: Request) -> None:
        await app.numbers.of(request).remind("fetch", after=0.1)

    @app.numbers.on_reminder("fetch", once=False)
    async def fetch(request: Request, reminder: Reminder) -> None:
        own = app.numbers.of(request)
        own.state += 25
        if own.state < 100:
            await own.remind("fetch", after=0.1)

    @app.on("progress", idempotent=True, shared=True)
    async def progress(request: Request) -> AsyncIterator[int]:
        async for percent in app.numbers.of(request).changes():
            yield percent
            if percent >= 100:
                return

    node = await serve(cluster, app)
    await node.call(begin, "film")
    async with node.follow(progress, "film") as percents:
        assert [percent async for percent in percents][-1] == 100
    assert await node.call(app.change, "film", 1) == 101


async def test_an_honest_busy(cluster):
    app = Service("lifts", errors=[Occupied])
    riders = set()

    @app.on("ride", idempotent=True)
    async def ride(request: Request) -> str:
        if riders - {request.key}:
            raise Occupied
        riders.add(request.key)
        try:
            return await outside(str, "arrived")
        finally:
            riders.discard(request.key)

    node = await serve(cluster, app)
    assert await node.call(ride, "ada") == await node.call(ride, "bob") == "arrived"
