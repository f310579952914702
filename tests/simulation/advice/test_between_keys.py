"""The programs of "Calls between keys" on an ordinary day, and the limits that its table states."""

import pytest
import trio

from swimring import Reminder, Request, Service
from tests.support.simulation.ordinary_day import USERS, Day, Provider
from tests.support.suite.page_programs import program_of

pytestmark = [pytest.mark.costly, pytest.mark.usefixtures("seed")]

PAGE = "guide/between-keys.md"


def posts_and_reader():
    posts = program_of(PAGE, "posts.py")

    @posts.app.on("read", idempotent=True)
    async def read(request: Request) -> list[str]:
        return posts.walls.of(request).state

    return posts, read


async def test_an_outbox_delivers_each_post_once_between_mutual_friends(cluster, caplog):
    posts, read = posts_and_reader()
    day = await Day.begin(cluster, posts.app)
    await day.run(lambda visit: day.node.call(posts.post, visit.user, visit.id, [visit.friend]), evening=40)
    walls = [sorted(await day.node.call(read, user)) for user in USERS]
    assert walls[::2] == walls[1::2]
    day.assert_each_counts_once(text for wall in walls[::2] for text in wall)
    assert "turn.deadlock" not in {getattr(record, "event", "") for record in caplog.records}


async def test_a_fan_out_reaches_more_friends_than_a_key_can_have_calls(cluster):
    posts, read = posts_and_reader()
    [one] = await cluster.start(1, posts.app)
    friends = [f"friend {number}" for number in range(1_050)]
    await one.node.call(posts.announce, "ada", "hello", friends)
    await trio.sleep(30)
    assert [wall.value for wall in (await one.node.call_many(read, friends)).values()] == [["hello"]] * len(friends)


async def coins_of_pairs_after_a_day(cluster, wallets, pay, friend_of):
    day = await Day.begin(cluster, wallets.app)

    async def act(visit):
        await day.node.call(pay, visit.user, friend_of(visit), day.dice.randint(1, 30))

    await day.run(act, may_raise=ValueError, evening=40)
    found = {user: await day.node.call(wallets.show, user) for user in {*USERS, *map(friend_of, day.visits)}}
    assert any(wallet.coins != 100 for wallet in found.values())
    return {found[visit.user].coins + found[friend_of(visit)].coins for visit in day.visits}


async def test_transfers_in_both_directions_keep_the_sum(cluster):
    wallets = program_of(PAGE, "# wallets.py")
    assert await coins_of_pairs_after_a_day(cluster, wallets, wallets.pay, lambda visit: visit.friend) == {200}


@pytest.mark.parametrize("trouble", ["raises", "hangs"])
@pytest.mark.parametrize(("coins", "ada", "bob"), [(5, 95, 90), (40, 100, 85)], ids=["credited", "refunded"])
async def test_a_transfer_that_is_repeated_after_a_power_cut_keeps_its_outcome(cluster, trouble, coins, ada, bob):
    wallets, mended = program_of(PAGE, "# wallets.py"), trio.Event()

    @wallets.app.middleware
    async def lose_the_answer_of_the_credit(request, call_next):
        answer = await call_next(request)
        if request.message["cmd"] == "credit" and request.key == "bob" and not mended.is_set():
            if trouble == "hangs":
                await trio.sleep_forever()
            raise ConnectionError
        return answer

    [one] = await cluster.start(1, wallets.app)
    await one.node.call(wallets.pay, "ada", "bob", coins)
    for _ in range(3):
        await trio.sleep(40)
        await one.node.call(wallets.pay, "bob", "eve", 5)
    await cluster.power_cut()
    mended.set()
    await trio.sleep(400)
    assert [(await one.node.call(wallets.show, user)).coins for user in ("ada", "bob", "eve")] == [ada, bob, 115]


async def test_the_day_finds_a_planted_payment_that_credits_from_its_handler(cluster):
    wallets = program_of(PAGE, "# wallets.py")
    wallets.LIMIT = 10_000

    @wallets.app.on("pay at once", once=True, cancellable=True)
    async def pay(request: Request, to: str, coins: int) -> None:
        wallets.wallets.of(request).state.coins -= coins
        await request.node.call(wallets.credit, to, coins, request.key_text)
        await trio.sleep(0.01)

    assert max(await coins_of_pairs_after_a_day(cluster, wallets, pay, lambda visit: f"shop of {visit.user}")) > 200


async def test_a_reminder_for_each_charge_charges_once_although_replies_are_lost(cluster):
    async def charge_card(_user, cents, *, idempotency_key):
        await provider.charge(idempotency_key, day.visits[cents].id)

    provider = Provider()
    wallets = program_of(PAGE, "# wallets.py", "end of wallets.py", charge_card=charge_card)
    day = await Day.begin(cluster, wallets.app)
    await day.run(lambda visit: day.node.call(wallets.donate, visit.user, visit.number), evening=40)
    day.assert_each_counts_once(provider.charges.values())


async def test_a_reminder_that_is_set_again_has_another_id(cluster):
    app, ids = Service("accounts"), []
    accounts = app.own_keys(int, durable=True)

    @app.on("buy", once=True)
    async def buy(request: Request) -> None:
        await accounts.of(request).remind("bill", after=0)

    @accounts.on_reminder("bill", shared=True)
    async def bill(request: Request, reminder: Reminder) -> None:
        ids.append(reminder.call_id)
        raise ConnectionError

    [one] = await cluster.start(1, app)
    for _ in range(2):
        await one.node.call(buy, "ada")
        await trio.sleep(2)
    assert ids[0] == ids[1] != ids[-1]


async def test_a_named_call_counts_once_also_after_a_minute(cluster):
    wallets = program_of(PAGE, "# wallets.py")
    [one] = await cluster.start(1, wallets.app)
    coins = []
    for pause in (0, 50, 70):
        await trio.sleep(pause)
        await one.node.call(wallets.credit, "ada", 0, "bob")  # another customer's write drops the old answers
        await one.node.repeated_as("order 1").call(wallets.credit, "ada", 1, "bob")
        coins.append((await one.node.call(wallets.show, "ada")).coins)
    assert coins == [101, 101, 101]


async def test_a_declined_card_is_reported_to_its_key_once(cluster):
    app, provider = Service("donations"), Provider()
    declined = app.own_keys(list[str], durable=True)

    @app.on("donate", once=True)
    async def donate(request: Request, donation: str) -> None:
        await declined.of(request).remind("charge", after=0, data=donation)

    async def charge_card(donation, idempotency_key):
        await provider.charge(idempotency_key, donation)
        raise PermissionError("declined")

    @declined.on_reminder("charge", shared=True)
    async def charge(request: Request, reminder: Reminder[str]) -> None:
        try:
            with trio.fail_after(10):
                await charge_card(reminder.data, reminder.call_id)
        except PermissionError:
            await request.node.call(report, request.key_text, [reminder.data])

    @app.on("report", once=True)
    async def report(request: Request, donations: list[str]) -> list[str]:
        declined.of(request).state += donations
        return declined.of(request).state

    day = await Day.begin(cluster, app)
    await day.run(lambda visit: day.node.call(donate, visit.user, visit.id), evening=40)
    reported = [donation for user in USERS for donation in await day.node.call(report, user, [])]
    day.assert_each_counts_once(reported)
    assert sorted(reported) == sorted(provider.charges.values())


async def test_handlers_call_in_one_direction_and_an_outbox_answers_in_the_other(cluster, caplog):
    posts, read = posts_and_reader()

    @posts.app.on("order", once=True, cancellable=True)
    async def order(request: Request, text: str) -> None:
        await request.node.call(posts.post, "stock", text, [request.key_text])

    day = await Day.begin(cluster, posts.app)
    await day.run(lambda visit: day.node.call(order, visit.user, visit.id), evening=40)
    answers = [text for user in USERS for text in await day.node.call(read, user)]
    day.assert_each_counts_once(answers)
    assert sorted(answers) == sorted(await day.node.call(read, "stock"))
    assert "turn.deadlock" not in {getattr(record, "event", "") for record in caplog.records}


async def test_a_friend_who_fails_for_minutes_gives_no_other_friend_a_text_twice(cluster):
    (posts, read), mended = posts_and_reader(), trio.Event()
    friends = [f"friend{number}" for number in range(100)]

    @posts.app.middleware
    async def fail_for_one(request, call_next):
        if request.key == friends[0]:
            await mended.wait()
        return await call_next(request)

    day = await Day.begin(cluster, posts.app)
    await day.node.call(posts.announce, "ada", "news", friends)
    await day.run(lambda visit: day.node.call(posts.receive, friends[1 + visit.number % 99], visit.id), evening=100)
    mended.set()
    await trio.sleep(140)
    assert {wall.value.count("news") for wall in (await day.node.call_many(read, friends)).values()} == {1}


@pytest.mark.parametrize(("pause", "total"), [(0, 195), (10, 200)])
async def test_a_repair_overwrites_a_transfer_unless_it_has_arrived(cluster, pause, total):
    wallets = program_of(PAGE, "# wallets.py")

    @wallets.app.middleware
    async def delay(request, call_next):
        await trio.sleep(1)
        return await call_next(request)

    async def operate(command, **fields):
        """Send what ``swimring state export`` and ``import`` send."""
        message = {"ns": "swimring", "cmd": command, "service": "wallets", "of": b"bob", **fields}
        return await one.node.peer(one.name).request(message)

    [one] = await cluster.start(1, wallets.app)
    await one.node.call(wallets.credit, "bob", 0, "eve")
    await one.node.call(wallets.pay, "ada", "bob", 5)
    await trio.sleep(pause)
    state, reminders, *_ = await operate("read_key")
    await trio.sleep(10)
    await operate("write_state", state=state, reminders=reminders, replace=True)
    assert sum([(await one.node.call(wallets.show, user)).coins for user in ("ada", "bob")]) == total


@pytest.mark.parametrize("version", ["diverges", "repeats its call"])
async def test_a_renewal_is_paid_once_although_its_price_changes_before_the_retry(cluster, caplog, version):
    prices, receipts = [12, 10], []

    async def current_price():
        return prices.pop()

    async def send_receipt(user):
        receipts.append(user)
        if len(receipts) == 1:
            raise ConnectionError

    mark = f"# a retry that {version}"
    wallets = program_of(PAGE, "# wallets.py", mark, current_price=current_price, send_receipt=send_receipt)

    @wallets.app.on("set", once=True, cancellable=True)
    async def set_reminder(request: Request) -> None:
        await wallets.wallets.of(request).remind("renew", after=0)

    [server] = await cluster.start(1, wallets.app)
    await server.node.call(getattr(wallets, "subscribe", set_reminder), "club")
    await trio.sleep(70)
    assert (await server.node.call(wallets.show, "ada")).coins == 90
    is_refused = "wallets:pay of key 'ada' was not made: in its place" in caplog.text
    assert (is_refused, len(receipts)) == ((True, 1) if version == "diverges" else (False, 2))
