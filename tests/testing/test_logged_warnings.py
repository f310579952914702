"""An exploration reports what the nodes log about calls between keys, and never fails for it."""

import re

import pytest
import trio

from swimring import Reminder, Request, Service
from tests.support.state.between_keys import logged
from tests.support.suite.explorations import explore, replay, start

pytestmark = pytest.mark.slow

app = Service("wallets")
wallets = app.own_keys(int, durable=True, sends=True)


@app.on("add", once=True)
async def add(request: Request, coins: int) -> int:
    wallets.of(request).state += coins
    return wallets.of(request).state


@app.on("pay", once=True, cancellable=True)
async def pay(request: Request) -> None:
    wallets.of(request).state -= 1
    await request.node.call(add, "shop", 1)


@app.on("plan", once=True)
async def plan(request: Request, name: str, to: str) -> None:
    await wallets.of(request).remind(name, data=to, after=0)


@wallets.on_reminder("turn.deadlock", once=False)
async def send(request: Request, reminder: Reminder[str]) -> None:
    await trio.sleep(0.2)
    await request.node.call(add, reminder.data, 1)


@wallets.on_reminder("once.diverged", shared=True)
async def send_another_sum(request: Request, reminder: Reminder[str]) -> None:
    await request.node.call(add, reminder.data, reminder.attempt)
    if reminder.attempt == 1:
        raise ConnectionError


@wallets.on_reminder("once.undone", shared=True)
async def send_and_take_back(request: Request, reminder: Reminder[str]) -> None:
    await request.node.call(add, reminder.data, 1)
    if reminder.attempt == 1:
        await request.node.call(add, reminder.data, -1)
        raise ConnectionError


async def pays(cluster):
    node = await start(cluster, app)
    await node.call(pay, "ada")
    assert [await node.call(add, key, 0) for key in ("ada", "shop")] == [-1, 1]


def test_half_a_payment_is_reported_with_its_replay_and_hidden_from_the_test(caplog):
    search = explore(pays, only="cancel", is_strict=True)
    notes = "\n".join(search.notes())
    assert search.failure is None
    assert notes.count("once.abandoned: wallets pay of key 'ada'") == 1
    assert 'swimring_accept("wallets pay")' in notes
    assert not logged(caplog, "once.abandoned")
    replay(pays, *re.findall(r"--swimring-fault[ =]['\"](.*?)['\"]", notes))
    assert logged(caplog, "once.abandoned")


@pytest.mark.parametrize("name", ["wallets pay", "wallets"])
def test_an_accepted_handler_is_not_reported(name):
    assert "warns" not in "\n".join(explore(pays, only="cancel", accepted=[name]).notes())


@pytest.mark.parametrize("event", ["turn.deadlock", "once.diverged", "once.undone"])
def test_the_mistake_of_a_reminder_is_reported_and_a_test_that_expects_it_sees_it(caplog, event):
    async def test(cluster):
        caplog.clear()
        node = await start(cluster, app)
        await node.call(plan, "a", event, "b")
        await node.call(plan, "b", event, "a")
        await trio.sleep(3)
        assert logged(caplog, event)

    search = explore(test, only="no such fault", is_strict=True)
    assert (search.failure, search.runs_only_once) == (None, False)
    assert f"warns without a fault\n    {event}: " in "\n".join(search.summary())


@wallets.on_reminder("charge", shared=True)
async def charge_the_price_of_the_moment(request: Request, reminder: Reminder[str]) -> None:
    await request.node.call(add, reminder.data, round(trio.current_time() * 1000))


def test_a_call_that_diverges_only_after_a_fault_is_found(in_a_sweep):
    async def test(cluster):
        node = await start(cluster, app)
        await node.call(plan, "a", "charge", "b")
        await trio.sleep(60)

    summary = "\n".join(explore(test, only="" if in_a_sweep else "lose at the reply").summary())
    assert "once.diverged: wallets:add of key 'b'" in summary
    assert "warns without a fault" not in summary


@app.on("send", once=True)
async def pay_by_sending(request: Request) -> None:
    wallets.of(request).state -= 1
    await wallets.of(request).send(add, "shop", 1)


def test_a_sent_payment_passes_each_fault(in_a_sweep):
    async def test(cluster):
        node = await start(cluster, app)
        await node.call(pay_by_sending, "ada")
        await trio.sleep(60)
        assert [await node.call(add, key, 0) for key in ("ada", "shop")] == [-1, 1]

    search = explore(test, 30 if in_a_sweep else 3)
    assert search.failure is None
    assert "once." not in "\n".join(search.summary())


def notes_about_one_post(*, reminder_is_shared=False, receiver_is_shared=False, to="b", accepted=(), **options):
    posts = Service("posts")
    walls = posts.own_keys(int, durable=True, keys=re.compile(r"^.$"), **options)
    posts.own_keys(int, durable=True, keys=re.compile(r"^inbox"))

    @posts.on("post", once=True)
    async def post(request: Request) -> None:
        await walls.of(request).remind("send", after=0)

    @walls.on_reminder("send", once=False, shared=reminder_is_shared)
    async def send(request: Request, reminder: Reminder) -> None:
        await (request.node.call_many(receive, to) if isinstance(to, list) else request.node.call(receive, to))

    @posts.on("receive", idempotent=True, shared=receiver_is_shared)
    async def receive(request: Request) -> None: ...

    async def test(cluster):
        await (await start(cluster, posts)).call(post, "a")
        await trio.sleep(1)

    search = explore(test, only="no such fault", is_strict=True, accepted=accepted)
    assert search.failure is None
    return "\n".join(search.notes())


@pytest.mark.parametrize("options", [{"to": "b"}, {"to": ["b", "c"]}, {"one_at_a_time": False}])
def test_an_outbox_that_can_jam_is_reported_although_no_trial_closes_a_cycle(options):
    notes = notes_about_one_post(**options)
    assert notes.count("turn.deadlock: the reminder 'send' holds its turn while it calls posts receive") == 1
    assert "shared=True" in notes
    assert "warns" not in notes_about_one_post(**options, accepted=re.findall(r'swimring_accept\("(.*)"', notes))


@pytest.mark.parametrize("options", [{"reminder_is_shared": True}, {"receiver_is_shared": True}, {"to": "inbox"}])
def test_an_outbox_that_cannot_jam_is_not_reported(options):
    assert "warns" not in notes_about_one_post(**options)
