"""A balance in a durable store. The bug: a deposit reads it and writes it back without `expect`."""

import pytest

from swimring.recipes import Conflict, KeyValue
from swimring.testing import CounterModel, operation

balances = KeyValue("balances", int, durable=True)


async def deposit(node, account, form):
    while True:
        entry = await balances.entry(node, account)
        balance, version = (0, 0) if entry is None else (entry.value, entry.version)
        try:
            await balances.put(node, account, balance + 1, expect=None if form == "planted" else version)
        except Conflict:
            continue
        return balance + 1


@pytest.mark.parametrize("form", ["planted", "mended"])
async def test_every_deposit_counts(cluster, form):
    async def pay(node, number):
        with operation("add", f"account {number % 3}", 1) as paid:
            paid.result = await deposit(node, f"account {number % 3}", form)

    await cluster.start(3, balances)
    await cluster.settled()
    async with cluster.load(pay, rate=1) as load:
        await cluster.random_faults(15)
    load.check_linearizable(CounterModel)
