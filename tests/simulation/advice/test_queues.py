"""The programs of the guide "Queues" do what its text says, also if their node crashes."""

import sys

import pytest
import trio

from swimring import Request
from tests.support.suite.page_programs import code_of

PAGE = "guide/queues.md"


class Provider:
    """Sends each mail once for its idempotency key, and refuses the addresses and texts in `refused`."""

    Error = ConnectionError

    def __init__(self):
        self.sent, self.indexed, self.refused, self.attempts = {}, {}, set(), 0

    async def send(self, letter, *, idempotency_key):
        self.attempts += 1
        await trio.sleep(0.05)
        if letter.to in self.refused:
            raise ConnectionError
        self.sent.setdefault(idempotency_key, letter.text)

    async def index(self, texts):
        await trio.sleep(0.05)
        self.indexed |= {name: text for name, text in texts.items() if text not in self.refused}
        return {name for name, text in texts.items() if text in self.refused}


@pytest.fixture
def provider(monkeypatch):
    monkeypatch.setitem(sys.modules, "provider", provider := Provider())
    return provider


@pytest.fixture
def program(provider, monkeypatch):
    def load(*marks, replaces_deliver=False):
        code = code_of(PAGE, "# mails.py")
        if replaces_deliver:
            code = code.partition("@letters.consume")[0]
        module = type(sys)("mails")
        del module.__spec__  # with None there, Python warns when it formats a traceback
        monkeypatch.setitem(sys.modules, "mails", module)
        exec(compile(code + (code_of(PAGE, *marks) if marks else ""), "mails.py", "exec"), vars(module))
        return module

    return load


async def begin(cluster, *services):
    (front,) = await cluster.start(1, *services, weight=0)
    await cluster.start(2, *services)
    await cluster.settled()
    return front.node


async def post(node, mails, *receivers):
    for number, to in enumerate(receivers):
        await node.call(mails.post, "acme", mails.Letter(to, str(number)))


async def test_mails_are_sent_in_order_through_a_crash(cluster, program, provider):
    mails = program("is_held")
    node = await begin(cluster, mails.app)
    await node.call(mails.hold, "acme", is_held=True)
    await post(node, mails, *["ada"] * 10)
    assert not provider.attempts
    await node.call(mails.hold, "acme", is_held=False)
    await trio.sleep(0.2)
    cluster.owner_of("acme").crash()
    await trio.sleep(60)
    assert [*provider.sent.values()] == [*map(str, range(10))]


async def test_the_limit_holds_through_a_crash_and_ends_at_midnight(cluster, program, provider):
    mails = program("DAILY_LIMIT", replaces_deliver=True)
    mails.DAILY_LIMIT = 4
    node = await begin(cluster, mails.app)
    await post(node, mails, *["ada"] * 10)
    cluster.owner_of("acme").crash()
    await trio.sleep(60)
    assert len(provider.sent) == 4
    await trio.sleep(86_400)
    assert len(provider.sent) == 8


async def test_a_dead_letter_holds_up_no_other_and_can_be_revived(cluster, program, provider):
    mails = program("list_dead", replaces_deliver=True)
    node = await begin(cluster, mails.app)
    provider.refused.add("eve")
    await post(node, mails, "eve", "ada")
    await trio.sleep(2 * 3_600)
    (dead,) = await node.call(mails.list_dead, "acme")
    assert (dead.value.to, provider.attempts, [*provider.sent.values()]) == ("eve", 6, ["1"])
    provider.refused.clear()
    await node.call(mails.revive, "acme", dead.id)
    await trio.sleep(1)
    assert ([*provider.sent.values()], await node.call(mails.list_dead, "acme")) == (["1", "0"], [])


async def test_lanes_count_each_text_once_and_set_a_bad_one_aside(cluster, program, provider):
    mails = program("batch=True", "add_text", "unindexed")

    @mails.search.on("show", idempotent=True)
    async def show(request: Request) -> tuple[int, list[str]]:
        return request.own.view.documents, [record.value for record in await mails.rejected.of(request).page()]

    node = await begin(cluster, mails.app, mails.search)
    provider.refused.add("7")
    for number in range(20):
        await node.call(mails.archive, "acme", mails.Letter(f"user {number % 5}", str(number)))
    cluster.owner_of("acme", service=mails.app).crash()
    await trio.sleep(60)
    counts, rejected = zip(*[await node.call(show, f"acme/{lane}") for lane in range(8)], strict=True)
    assert (sum(counts), [*filter(None, rejected)], len(provider.indexed)) == (19, [["7"]], 19)
    assert sum(map(bool, counts)) > 1
    assert await node.call(mails.unindexed, "acme") == 0
