"""Nine bugs that an exploration could cause and then excuse, each with a plain test.

They are races of work in the background, races of a stream, races that end in an error, and refusals that are an
`OSError`. Without a fault, each test passes both with the bug and with its mend.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import trio

from benchmarks.chaos.planted.power.kit import outside
from benchmarks.chaos.planted.power.tallies import Tally, serve
from swimring import Reminder, Request, Service
from swimring.recipes import Locks, WorkflowRun, Workflows

pytestmark = pytest.mark.parametrize("mended", [False, True], ids=["planted", "mended"])

# ---------------------------------------------------------------------------------------------- work in the background


async def test_two_runs_that_let_one_room(cluster, mended):
    rooms = Tally("rooms")
    flows = Workflows("stays")
    desk = Service("desk")

    @rooms.on("occupy", once=True)
    async def occupy(request: Request) -> bool:
        own = rooms.numbers.of(request)
        if mended and own.state:
            return False
        own.state += 1
        return True

    @flows.workflow("stay")
    async def stay(run: WorkflowRun, room: str) -> bool:
        if await run.call(rooms.value, room):
            return False
        await run.sleep(5)
        return await run.call(occupy, room)

    @desk.on("reserve", idempotent=True)
    async def reserve(request: Request, guest: str) -> str:
        await stay.start(request.node, f"stay of {guest}", request.key_text)
        return f"stay of {guest}"

    node = await serve(cluster, flows, rooms, desk)
    assert await stay.result(node, await node.call(reserve, "attic", "ada"))
    assert not await stay.result(node, await node.call(reserve, "attic", "bob"))


async def test_two_runs_that_spend_one_budget(cluster, mended):
    budgets = Tally("budgets")
    flows = Workflows("purchases")
    approval = flows.signal("approval", bool)

    @budgets.on("spend", once=True)
    async def spend(request: Request, euros: int) -> bool:
        own = budgets.numbers.of(request)
        if mended and own.state < euros:
            return False
        own.state -= euros
        return True

    @flows.workflow("buy")
    async def buy(run: WorkflowRun, euros: int) -> str:
        is_covered = await run.call(budgets.value, "office") >= euros
        await run.wait(approval)
        return "bought" if is_covered and await run.call(spend, "office", euros) else "too dear"

    node = await serve(cluster, flows, budgets)
    await node.call(budgets.change, "office", 100)
    for thing, result in ("chair", "bought"), ("desk", "too dear"):
        await buy.start(node, thing, 70)
        await approval.send(node, thing, True)
        assert await buy.result(node, thing) == result


async def test_two_reminders_that_assign_one_courier(cluster, mended):
    app = Service("parcels")
    carriers = app.own_keys(str, durable=True)
    tours = {}

    @app.on("post", once=True)
    async def post(request: Request) -> None:
        await carriers.of(request).remind("assign", after=0)

    @carriers.on_reminder("assign", once=False)
    async def assign(request: Request, reminder: Reminder) -> None:
        parcel = request.key_text
        if mended:
            is_free = await outside(tours.setdefault, "kim", parcel) == parcel
        elif is_free := await outside(tours.get, "kim", parcel) == parcel:
            await outside(tours.update, {"kim": parcel})
        carriers.of(request).state = "kim" if is_free else "mail"

    @app.on("carrier", idempotent=True)
    async def carrier(request: Request) -> str:
        return carriers.of(request).state

    node = await serve(cluster, app)
    for parcel in "books", "shoes":
        await node.call(post, parcel)
        await trio.sleep(1)
    assert await node.call(carrier, "books") == "kim"
    assert await node.call(carrier, "shoes") == "mail"


# ------------------------------------------------------------------------------------------------------------- streams


@dataclass
class Post:
    number: int
    author: str


async def test_a_feed_that_repeats_a_post_beside_a_new_one(cluster, mended):
    forum = Service("forum")
    threads = forum.own_keys(list[Post], initial=lambda: [Post(number, "ada") for number in (3, 2, 1)], durable=True)
    app = Service("feeds")

    @forum.on("write", once=True)
    async def write(request: Request, author: str) -> None:
        posts = threads.of(request).state
        posts.insert(0, Post(len(posts) + 1, author))

    @forum.on("older", idempotent=True)
    async def older(request: Request, seen: list[int]) -> list[Post]:
        posts = threads.of(request).state
        rest = [post for post in posts if post.number < min(seen, default=99)] if mended else posts[len(seen) :]
        return rest[:2]

    @app.on("feed", idempotent=True)
    async def feed(request: Request) -> AsyncIterator[Post]:
        seen = []
        while posts := await request.node.call(older, request.key, seen):
            for post in posts:
                seen.append(post.number)
                yield post

    node = await serve(cluster, forum, app)
    async with node.open(feed, "cats") as posts:
        assert [post.number async for post in posts] == [3, 2, 1]
    await node.call(write, "cats", "bob")


async def test_pages_of_a_backup_that_miss_a_file(cluster, mended):
    app = Service("drive")
    files = ["a.txt", "b.txt", "c.txt", "d.txt", "e.txt", "f.txt"]

    def page_after(done):
        rest = [name for name in files if name > max(done, default="")] if mended else files[len(done) :]
        return rest[:2]

    @app.on("backup", idempotent=True)
    async def backup(request: Request) -> AsyncIterator[list[str]]:
        done = []
        while page := await outside(page_after, done):
            done += page
            yield page

    @app.on("delete", idempotent=True)
    async def delete(request: Request, name: str) -> None:
        files[:] = [other for other in files if other != name]

    async def count_saved():
        async with node.follow(backup, "tonight") as pages:
            return len({name async for page in pages for name in page})

    node = await serve(cluster, app)
    assert await count_saved() == 6
    await node.call(delete, "ada", "c.txt")


# --------------------------------------------------------------------------------------------- races that end in errors


class Provider:
    """Issues tokens, and takes each refresh token only once."""

    def __init__(self):
        self.newest = 0

    def refresh(self, token):
        if token != self.newest:
            raise RuntimeError("this refresh token was used before")
        self.newest += 1
        return self.newest


async def test_a_lock_without_a_second_check(cluster, mended):
    locks = Locks("locks", durable=True)
    app = Service("calendars")
    provider = Provider()
    vault = {"token": 0}

    def refresh(token):
        vault["token"] = provider.refresh(token)

    @app.on("agenda", idempotent=True)
    async def agenda(request: Request) -> str:
        token = await outside(vault.get, "token")
        if not token:
            async with locks.hold(request.node, "token"):
                if not (mended and vault["token"]):
                    refresh(token)
        return "no meetings"

    node = await serve(cluster, app, locks)
    for user in "ada", "bob":
        assert await node.call(agenda, user) == "no meetings"


async def test_a_folder_that_two_callers_create(cluster, mended):
    app = Service("uploads")
    folders = set()

    def create(name):
        if name in folders and not mended:
            raise FileExistsError(name)
        folders.add(name)

    @app.on("prepare", idempotent=True)
    async def prepare(request: Request) -> str:
        if not await outside(folders.__contains__, "inbox"):
            await outside(create, "inbox")
        return "inbox"

    node = await serve(cluster, app)
    assert await node.call(prepare, None) == "inbox"


# ----------------------------------------------------------------------------------------- refusals that are an OSError


async def test_a_ticket_that_is_stamped_twice(cluster, mended):
    app = Tally("gates")

    @app.on("enter", idempotent=not mended, once=mended)
    async def enter(request: Request) -> None:
        own = app.numbers.of(request)
        if own.state:
            raise PermissionError("this ticket is stamped")
        own.state = 1

    node = await serve(cluster, app, nodes=2)
    await node.call(enter, "ticket")
    assert await node.call(app.value, "ticket") == 1


async def test_a_file_that_is_moved_twice(cluster, mended):
    app = Service("scans")
    inbox = {"letter"}
    archive = set()

    def move(name):
        if name not in inbox and not (mended and name in archive):
            raise FileNotFoundError(name)
        inbox.discard(name)
        archive.add(name)

    @app.on("file_away", idempotent=True)
    async def file_away(request: Request) -> None:
        await outside(move, request.key_text)

    node = await serve(cluster, app)
    await node.call(file_away, "letter")
    assert archive == {"letter"}
