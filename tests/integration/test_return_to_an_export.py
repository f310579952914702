"""An operator returns a service to an export whose reminder has run since."""

from collections import Counter

import pytest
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
        self.runs = Counter()

        @books.on("book", once=True)
        async def book(request: Request) -> None:
            request.own.state += 1
            self.runs["book"] += 1

        @app.on("credit", once=True)
        async def credit(request: Request, coins: int) -> int:
            request.own.state += coins
            return request.own.state

        @app.on("pay", once=True)
        async def pay(request: Request) -> None:
            self.runs["pay"] += 1
            await request.own.remind("deliver", after=0)

        @wallets.on_reminder("deliver")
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


@pytest.mark.parametrize("is_empty", [True, False])
async def test_an_empty_storage_repeats_a_transfer_and_replacing_warns_but_repeats_nothing(run, tmp_path, is_empty):  # noqa: F811
    async def state(*words):
        options = "--join", str(node.me.address), "--within", str(HANGS)
        status, out, err = await trio.to_thread.run_sync(run, "state", *words, *options)
        assert status == 0, err
        return out, err

    bank = Bank()
    file = tmp_path / "wallets.jsonl"
    with trio.fail_after(HANGS):
        async with bank.open_paused(tmp_path / "used.sqlite") as node:
            await node.call(bank.credit, "bob", 100)
            await node.repeated_as("order 1", age=0).call(bank.pay, "ada")
            file.write_text((await state("export", "wallets"))[0])
            call_id = await bank.deliver(node)
        async with bank.open_paused(tmp_path / ("empty.sqlite" if is_empty else "used.sqlite")) as node:
            _, warning = await state("import", str(file), "--replace")
            assert await bank.deliver(node) == call_id
            if is_empty:
                assert (await node.call(bank.credit, "bob", 0), warning) == (130, "")
            else:
                await node.repeated_as("order 1", age=0).call(bank.pay, "ada")
                assert bank.runs == {"pay": 1, "book": 1}
                assert "empty storage" in warning
