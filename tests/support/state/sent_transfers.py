"""The law of ``own.send``: whatever happens to the nodes, the sum of all wallets stays, and each pair's order holds."""

import random
from contextlib import suppress
from dataclasses import dataclass, field

import trio

from swimring import CallError, Request, Service

KEYS = [f"wallet {number}" for number in range(8)]
BANK = "bank"


@dataclass
class Wallet:
    coins: int = 0
    received: int = 0
    disorders: int = 0
    last: dict[str, tuple[int, int, int]] = field(default_factory=dict)
    """By sender, the stamp of its last call."""


app = Service("wallets")
wallets = app.own_keys(Wallet, durable=True, sends=True)


@app.on("pay", once=True, cancellable=True)
async def pay(request: Request, transfers: list[tuple[str, int]], closes: bool) -> None:
    own = wallets.of(request)
    wallet = own.state
    for index, (to, coins) in enumerate(transfers):
        wallet.coins -= coins
        stamp = own.fence.number, own.checkpoints, index  # it rises also across a deletion
        await own.send(credit, to, coins, request.key_text, stamp)
        await trio.sleep(0.002)  # where a caller gives up
    if closes:
        await own.send(inherit, BANK, wallet)
        await own.delete()


@app.on("credit", once=True)
async def credit(request: Request, coins: int, sender: str, stamp: tuple[int, int, int]) -> None:
    wallet = wallets.of(request).state
    wallet.coins += coins
    wallet.received += 1
    wallet.disorders += stamp <= wallet.last.get(sender, (0, 0, 0))
    wallet.last[sender] = stamp


@app.on("inherit", once=True)
async def inherit(request: Request, closed: Wallet) -> None:
    bank = wallets.of(request).state
    bank.coins += closed.coins
    bank.received += closed.received
    bank.disorders += closed.disorders


@app.on("show", idempotent=True)
async def show(request: Request) -> Wallet:
    return wallets.of(request).state


async def check_law(cluster, *, rate, pause):
    """Make random transfers through a drain, a partition and a crash, which are ``pause`` seconds apart."""
    dice = random.Random(cluster.seed)
    servers = await cluster.start(3, app)
    await cluster.settled()
    node = next((one.node for one in cluster.running if one not in servers), None)
    if node is None:
        node = (await cluster.start(1))[0].node
        await cluster.settled()
    answered = []

    async def transfer(_node, _number):
        transfers = [(dice.choice(KEYS), dice.randint(1, 10**9)) for _ in range(dice.choice([1, 2, 12]))]
        with suppress(CallError):
            await node.call(pay, dice.choice(KEYS), transfers, closes=dice.random() < 0.1)
            answered.extend(transfers)

    first, second, third = dice.sample(servers, 3)
    async with cluster.load(transfer, rate=rate, give_up=0.25, give_up_within=0.02, patience=120):
        await trio.sleep(pause)
        await first.drain()
        await first.restart()
        await trio.sleep(pause)
        with cluster.partition([second], [first, third]):
            await trio.sleep(4 * pause)
        await trio.sleep(pause)
        third.crash()
        await trio.sleep(pause)
        await third.restart()
    await cluster.settled(sent_calls=True)
    found = [await node.call(show, key) for key in (*KEYS, BANK)]
    assert sum(wallet.coins for wallet in found) == 0, "the sum has changed"
    assert sum(wallet.disorders for wallet in found) == 0, "a call has overtaken another"
    assert sum(wallet.received for wallet in found) >= len(answered) > 50
    assert found[-1].received, "no wallet was deleted"
