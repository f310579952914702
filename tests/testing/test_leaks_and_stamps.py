"""Bugs that a repeated call or a single clock would hide: each with the sound programs that resemble it."""

# ruff: noqa: ASYNC110, TID251 - these are programs as users write them
import math
import runpy
import time

import pytest
import trio

from swimring import NodeView, Reminder, Request, Service
from swimring.testing.exploration.search.faults import PointFault
from swimring.testing.exploration.search.kinds import candidates_of
from tests.support.suite.explorations import explore, script_of, start, summary_of

pytestmark = pytest.mark.slow

# ------------------------------------------------------------------------------------------------------ abandoned calls

ABANDON = "abandon at render+8 #1 with call 2"
SURVIVED = "1 of 1 extra faults survived"
DAY = 86_400


def assert_only_warns(test, only):
    search = explore(test, 2, only=only, is_strict=True)
    assert search.failure is None
    assert "even a strict search only warns" in "\n".join(search.notes())


def rendering(*, waits=True, shields=False, lease=math.inf, sweeps=0, session=math.inf, idempotent=True):
    """Return a test of a service with one permit, which its holder may take again."""

    async def test(cluster):
        app = Service("studio")
        permit = {}

        async def give_back(holder):
            await trio.sleep(0.01)
            permit.pop(holder, None)

        def is_free_for(caller):
            return all(holder == caller or trio.current_time() > since + lease for holder, since in permit.items())

        @app.on("render", idempotent=idempotent)
        async def render(request: Request) -> str:
            while waits and not is_free_for(request.key):
                await trio.sleep(5)
            if not is_free_for(request.key) or trio.current_time() > session:
                return "busy"
            permit[request.key] = trio.current_time()
            try:
                await trio.sleep(0.2)
            finally:
                with trio.CancelScope(shield=shields):
                    await give_back(request.key)
            return "png"

        if sweeps:

            @app.task
            async def sweep(node: NodeView) -> None:
                while True:
                    await trio.sleep(sweeps)

        node = await start(cluster, app)
        assert await node.call(render, "ada") == "png"
        assert await node.call(render, "bob") == "png"

    return test


def abandoned(**options):
    return summary_of(rendering(**options), 2, only=ABANDON, is_strict=True)


@pytest.mark.parametrize("idempotent", [True, False])
def test_a_permit_that_an_abandoned_call_keeps_fails_a_strict_search(idempotent):
    summary = abandoned(idempotent=idempotent)
    assert summary.startswith("fails with a caller that gives up for good at test_leaks_and_stamps.py:")
    assert "is cancelled there, and an hour later another caller sends studio render 'bob'" in summary
    assert "the test fails because it hangs" in summary
    assert str(PointFault.read(ABANDON)) == ABANDON


def test_the_repetition_of_a_cancelled_call_hides_that_permit():
    assert SURVIVED in summary_of(rendering(), 2, only="cancel at render+8 #1", is_strict=True)


def test_a_later_caller_that_is_refused_for_ever_warns():
    search = explore(rendering(waits=False), 2, only=ABANDON)
    assert search.failure is None
    assert "assert 'busy' == 'png'" in "\n".join(search.notes())


@pytest.mark.parametrize("options", [{"shields": True}, {"lease": 30}, {"lease": 3600}, {"lease": 600, "waits": False}])
def test_a_permit_that_is_given_back_or_expires_survives(options):
    assert SURVIVED in abandoned(**options)


@pytest.mark.parametrize("options", [{"lease": DAY}, {"lease": 365 * DAY, "waits": False}])
def test_a_permit_with_a_long_lease_survives(options):
    assert SURVIVED in abandoned(**options)


def test_a_session_that_expires_in_the_gap_survives():
    assert SURVIVED in abandoned(shields=True, session=20)


def test_a_durable_reservation_that_a_reminder_ends_after_a_day_survives():
    desk, rooms = Service("desk"), Service("rooms")
    guests = rooms.own_keys(str, durable=True)

    @rooms.on("reserve", idempotent=True)
    async def reserve(request: Request, guest: str) -> bool:
        own = guests.of(request)
        if not own.state:
            own.state = guest
            await own.remind("expire", after=DAY)
        return own.state == guest

    @rooms.on("release", idempotent=True)
    async def release(request: Request) -> None:
        guests.of(request).state = ""

    @guests.on_reminder("expire", once=False)
    async def expire(request: Request, reminder: Reminder[None]) -> None:
        guests.of(request).state = ""

    @desk.on("visit", idempotent=True)
    async def visit(request: Request) -> str:
        while not await request.node.call(reserve, "suite", request.key):
            await trio.sleep(5)
        await trio.sleep(0.2)
        await request.node.call(release, "suite")
        return "welcome"

    async def test(cluster):
        node = await start(cluster, desk, rooms, count=2)
        assert [await node.call(visit, "ada"), await node.call(visit, "bob")] == ["welcome"] * 2

    assert SURVIVED in summary_of(test, 2, only="abandon at visit+4 #1", is_strict=True)


def taking_over(after):
    """Return a test of a service with one permit, which a waiter takes from its holder ``after`` some seconds."""

    async def test(cluster):
        app = Service("studio")
        holders = set()

        @app.on("render", idempotent=True)
        async def render(request: Request) -> str:
            if holders - {request.key}:
                await trio.sleep(after)
            holders.add(request.key)
            await trio.sleep(0.2)
            holders.clear()
            return "png"

        node = await start(cluster, app)
        assert [await node.call(render, "ada"), await node.call(render, "bob")] == ["png"] * 2

    return test


def test_a_permit_that_a_waiter_takes_over_after_a_minute_survives():
    assert SURVIVED in summary_of(taking_over(60), 2, only="abandon at render+5 #1", is_strict=True)


@pytest.mark.parametrize(
    ("test", "fault"),
    [(rendering(lease=500 * DAY), ABANDON), (taking_over(600), "abandon at render+5 #1")],
    ids=["a lease of 500 days", "a waiter that takes over after ten minutes"],
)
def test_a_sound_program_that_outlasts_the_trial_passes_with_a_warning(test, fault):
    search = explore(test, 2, only=(fault, "crash after render"))
    assert (search.failure, search.no_verdict) == (None, "")
    headline, *_, advice = search.notes()
    assert headline.startswith("warns with a caller that gives up for good")
    assert advice == '    if that is intended: @pytest.mark.swimring_accept("studio render")'


def test_a_cancelled_login_that_rightly_counts_as_an_attempt_only_warns():
    async def test(cluster):
        app = Service("login")
        attempts = []

        @app.on("log_in")
        async def log_in(request: Request) -> str:
            attempts.append(request.key)  # first, or a guesser would hang up before it counts
            await trio.sleep(0.1)
            failed = len(attempts) - 1
            attempts.clear()
            return f"{failed} failed attempts"

        node = await start(cluster, app)
        assert [await node.call(log_in, "ada"), await node.call(log_in, "ada")] == ["0 failed attempts"] * 2

    assert_only_warns(test, "abandon")


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"sweeps": 10}, "work in the background may yet clean up"),
        ({"sweeps": 600}, "work in the background may yet clean up"),
    ],
)
def test_an_abandoned_call_is_undecided_if_a_sweeper_can_explain_it(options, reason):
    assert f"1 undecided, because a later call gets another answer, but {reason}" in abandoned(**options)


def test_a_later_answer_that_depends_on_the_abandoned_call_survives():
    async def test(cluster):
        app = Service("queue")
        served = []

        @app.on("serve")
        async def serve(request: Request) -> int:
            await trio.sleep(0.01)
            served.append(request.key)
            return len(served)

        node = await start(cluster, app)
        assert [await node.call(serve, "ada"), await node.call(serve, "bob")] == [1, 2]

    assert SURVIVED in summary_of(test, 2, only="abandon", is_strict=True)


def test_a_cart_that_expires_unless_it_is_paid_is_no_leak():
    async def test(cluster):
        app = Service("carts")
        paid = set()

        @app.on("pay", idempotent=True)
        async def pay(request: Request) -> None:
            await trio.sleep(0.01)
            paid.add(request.key)

        @app.on("wrap")
        async def wrap(request: Request) -> bool:
            return request.key in paid or trio.current_time() < 30

        node = await start(cluster, app)
        await node.call(pay, "ada")
        assert await node.call(wrap, "ada")

    assert SURVIVED in summary_of(test, 2, only="abandon", is_strict=True)


# ---------------------------------------------------------------------------------------------------- stamps of one key


def with_one_key(body, check):
    app = Service("orders")
    stamps = app.own_keys(dict[str, float], durable=True)

    @app.on("act", idempotent=True)
    async def act(request: Request, word: str) -> str | float:
        return body(stamps.of(request).state, word)

    async def test(cluster):
        node = await start(cluster, app, count=2)
        await check(lambda word: node.call(act, "order", word))

    return test


def latest_status(stamps, status):
    stamps.setdefault(status, time.time())
    return max(stamps, key=stamps.get)


def test_an_order_by_the_stamps_of_one_key_fails_a_strict_search():
    async def check(act):
        await act("paid")
        assert await act("sent") == "sent"

    summary = summary_of(with_one_key(latest_status, check), 2, only="skew", is_strict=True)
    assert summary.startswith("fails with a wall clock that is a little behind")
    assert "when it moves to another node" in summary


def refill(bucket, now):
    bucket["tokens"] = min(2.0, bucket.get("tokens", 2.0) + (now - bucket.get("at", now)))
    bucket["at"] = now


def take_token(bucket, _word):
    refill(bucket, time.time())
    if bucket["tokens"] < 1:
        return "denied"
    bucket["tokens"] -= 1
    return "allowed"


def is_valid(tokens, word):
    now = time.time()
    issued = tokens.setdefault(word, now)
    return "allowed" if issued <= now < issued + 60 else "denied"


@pytest.mark.parametrize("body", [take_token, is_valid])
def test_a_token_bucket_and_a_time_to_live_of_one_key_get_no_skew(body):
    async def check(act):
        assert [await act("ada"), await act("ada")] == ["allowed"] * 2

    faults = [candidate.faults[0] for candidate in candidates_of(script_of(with_one_key(body, check)))]
    assert "skew" not in {fault.kind for fault in faults}


def test_a_duration_that_the_test_calculates_from_two_stamps_is_undecided():
    async def check(act):
        began = await act("start")
        assert await act("stop") - began >= 0

    test = with_one_key(lambda stamps, word: stamps.setdefault(word, time.time()), check)
    assert "it measures the time between two calls of one key" in summary_of(test, 2, only="skew", is_strict=True)


HELPERS = """
def seconds_between(earlier, later):
    return later - earlier

def admit(cell, now):
    due = max(cell.get("due", now), now)
    latest = now + 1
    if due > latest:
        return "denied"
    cell["due"] = due + 1
    return "allowed"
"""


@pytest.fixture
def helpers(tmp_path):
    file = tmp_path / "helpers.py"
    file.write_text(HELPERS)
    return runpy.run_path(str(file))


async def is_allowed_twice(act):
    assert [await act("ada"), await act("ada")] == ["allowed"] * 2


def test_a_duration_that_a_helper_module_calculates_only_warns(helpers):
    def is_fresh(issued, word):
        now = time.time()
        age = helpers["seconds_between"](issued.setdefault(word, now), now)
        return "allowed" if 0 <= age < 60 else "denied"

    assert_only_warns(with_one_key(is_fresh, is_allowed_twice), "skew")


def test_a_rate_limit_of_a_helper_module_that_only_adds_only_warns(helpers):
    assert_only_warns(with_one_key(lambda cell, _: helpers["admit"](cell, time.time()), is_allowed_twice), "skew")


def test_a_token_bucket_that_two_keys_share_only_warns():
    async def test(cluster):
        app = Service("api")
        bucket = {}

        @app.on("get", idempotent=True)
        async def get(request: Request) -> str:
            return take_token(bucket, "")

        node = await start(cluster, app, count=2)
        assert [await node.call(get, "ada"), await node.call(get, "bob")] == ["allowed"] * 2

    assert_only_warns(test, "skew")
