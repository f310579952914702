"""An operator returns a service to an export whose reminder has run since."""

import trio

from swimring import Reminder, Request, Service, open_node
from tests.support.suite.hanging import HANGS
from tests.support.system.command_runner import run  # noqa: F401 - a fixture


class Bank:
    def __init__(self):
        self.services = app, books = Service("wallets"), Service("books")
        wallets = app.own_keys(int, durable=True)
        books.own_keys(int, durable=True)
        delivered, self.deliveries = trio.open_memory_channel(10)

        @books.on("book", once=True)
        async def book(request: Request) -> None:
            request.own.state += 1

        @app.on("credit", once=True)
        async def credit(request: Request, coins: int) -> int:
            request.own.state += coins
            return request.own.state

        @app.on("pay", once=True, cancellable=True)
        async def pay(request: Request) -> None:
            await request.own.remind("deliver", after=0)

        @wallets.on_reminder("deliver", once=False)
        async def deliver(request: Request, reminder: Reminder) -> None:
            await request.node.call(credit, "bob", 30)
            await request.node.call(book, "income")
            delivered.send_nowait(reminder.call_id)

        self.credit, self.pay = credit, pay

    def open_paused(self, storage):
        return open_node(*self.services, listen="127.0.0.1:0", join=[], storage=storage, paused=True)

    async def deliver(self, node):
        await node.set_for_all("reminders", "running")
        call_id = await self.deliveries.receive()
        await node.call(self.credit, "ada", 0)  # it waits for the end of the reminder
        return call_id


async def test_replacing_is_refused_and_an_empty_storage_repeats_the_transfer(run, tmp_path):  # noqa: F811
    async def state(*words):
        options = "--join", str(node.me.address), "--within", str(HANGS)
        return await trio.to_thread.run_sync(run, "state", *words, *options)

    bank = Bank()
    file = tmp_path / "wallets.jsonl"
    with trio.fail_after(HANGS):
        async with bank.open_paused(tmp_path / "used.sqlite") as node:
            await node.call(bank.credit, "bob", 100)
            await node.call(bank.pay, "ada")
            file.write_text((await state("export", "wallets"))[1])
            call_id = await bank.deliver(node)
            status, _, refusal = await state("import", str(file), "--replace")
            assert status
            assert "import into an empty storage without --replace" in refusal
            assert await node.call(bank.credit, "bob", 0) == 130
        async with bank.open_paused(tmp_path / "empty.sqlite") as node:
            assert (await state("import", str(file)))[0] == 0
            assert await bank.deliver(node) == call_id
            assert await node.call(bank.credit, "bob", 0) == 130
