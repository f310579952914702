"""Bugs in views, blocks, sent calls, reminders and workflows. Each has sound programs beside it."""

from contextlib import suppress

import pytest
import trio

from swimring import CallError, Reminder, Request, Service
from swimring.recipes import Step, WorkflowRun, Workflows
from swimring.testing.exploration.search import judge, runs
from tests.support.suite.explorations import explore, start, summary_of, verdict_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("short_recovery")]
further = pytest.mark.release

HALF_DONE = "one of two overlapping calls is refused, or sees the other half done"


def outcome(test, only, most_trials=1, **options):
    """Return "fails", "warns" or "passes", and the summary."""
    search = explore(test, most_trials, only=only, **options)
    summary = "\n".join(search.summary())
    assert search.search.ordinary_tried + search.search.extra_tried, summary
    return "fails" if search.failure else "warns" if search.warning_lines() else "passes", summary


# ------------------------------------------------------------------------------------------ answers that no order gives


def measuring(answer):
    """Return a test of a read that waits between two looks at a box. It returns ``answer(first, second)``."""

    async def test(cluster):
        app = Service("boxes")
        sides = [2]

        @app.on("grow")
        async def grow(request: Request) -> None:
            sides[0] += 1

        @app.on("measure", idempotent=True)
        async def measure(request: Request) -> object:
            first = sides[0]
            await trio.sleep(0.01)
            return answer(first, sides[0])

        node = await start(cluster, app)
        assert await node.call(measure, "box") == answer(2, 2)
        await node.call(grow, "box")

    return test


@pytest.mark.parametrize(
    ("answer", "verdict"),
    [
        (lambda width, height: {"width": width, "height": height}, "fails"),
        (lambda width, height: f"area {width * height}", "fails"),
        (lambda width, height: "try again" if width != height else f"side {width}", HALF_DONE),
        (lambda width, height: None if width != height else width, HALF_DONE),
        (lambda width, height: 0 if width != height else width, HALF_DONE),
        (lambda width, height: None if width != height else {"side": width, "label": None}, HALF_DONE),
    ],
    ids=["old beside new", "a new number", "a new word", "None", "0", "None in place of an answer that has one"],
)
def test_an_answer_with_the_shape_of_the_serial_ones_is_no_refusal(answer, verdict):
    assert verdict_of(measuring(answer), "overlap at measure+3 #1 with call 2").startswith(verdict)


def moving(check, *, keys):
    """Return a test that moves 3 of 10 coins in two parts, and passes their sum and the moved ones to ``check``."""

    async def test(cluster):
        app = Service("purses")
        coins = {"left": 9, "right": 1}

        @app.on("get", idempotent=True)
        async def get(request: Request) -> int:
            return coins[request.key]

        @app.on("move")
        async def move(request: Request) -> None:
            coins["left"] -= 3
            await trio.sleep(0.01)
            coins["right"] += 3

        @app.on("count", idempotent=True)
        async def count(request: Request) -> list[int]:
            return [*coins.values()] if keys == 1 else [await request.node.call(get, side) for side in coins]

        node = await start(cluster, app)
        await node.call(move, "ada")
        assert check(await node.call(count, "ada"))

    return test


@pytest.mark.parametrize(
    ("check", "keys", "verdict"),
    [
        (lambda coins: sum(coins) == 10, 1, "fails"),
        (lambda coins: coins == [6, 4], 1, HALF_DONE),
        (lambda coins: sum(coins) == 10, 2, HALF_DONE),
    ],
    ids=["an invariant of one key", "the end of the call", "two keys"],
)
def test_a_read_may_see_a_call_half_done_unless_that_breaks_an_invariant_of_its_key(check, keys, verdict):
    assert verdict_of(moving(check, keys=keys), "overlap at move+3 #1 with call 2").startswith(verdict)


# ------------------------------------------------------------------------------------------------- blocks and followers


def parking(*, looks_again, waits=True):
    """Return a test in which each car takes the space that was freed before it came."""

    async def test(cluster):
        app = Service("garage")
        spaces = app.own_keys(list[str], durable=True)

        @app.on("free", once=True)
        async def free(request: Request, space: str) -> None:
            spaces.of(request).state.append(space)

        @app.on("park", once=False)
        async def park(request: Request) -> str | None:
            own = spaces.of(request)
            async for seen in own.changes():
                if seen:
                    async with own.turn():
                        if seen[0] in own.state:
                            own.state.remove(seen[0])
                        elif looks_again:
                            continue
                    return seen[0]
                if not waits:
                    break
            return None

        node = await start(cluster, app)
        for space in "north", "south":
            await node.call(free, "mall", space)
            assert await node.call(park, "mall") == space

    return test


BEFORE_BLOCK = "overlap at the turn of park+5 #1 with call 4"
BEFORE_WRITE = "overlap at the call of garage park from the test #1 with call 4"


@pytest.mark.parametrize(
    ("fault", "text"), [(BEFORE_BLOCK, "before the block at test_"), (BEFORE_WRITE, "and a second such call wait")]
)
def test_two_followers_that_act_on_one_state_fail(fault, text):
    verdict, summary = outcome(parking(looks_again=False), fault)
    assert (verdict, text in summary) == ("fails", True), summary


@pytest.mark.parametrize("fault", [pytest.param(BEFORE_BLOCK, marks=further), BEFORE_WRITE])
def test_a_follower_that_looks_again_in_its_block_survives(fault):
    assert summary_of(parking(looks_again=True), only=fault).startswith("1 of 1 faults survived")


def test_a_follower_that_does_not_wait_need_not_come_before_its_write():
    assert verdict_of(parking(looks_again=True, waits=False), BEFORE_WRITE).endswith("from the delay alone")


# ------------------------------------------------------------------------------------------ calls that swimring repeats


def enrolling(*, keeps_early):
    """Return a test in which a grade reaches a pupil by a teacher, and so may come before the enrolment."""

    async def test(cluster):
        app = Service("school")
        grades = app.own_keys(list[str], durable=True, sends=True)

        @app.on("begin", once=True)
        async def begin(request: Request) -> None:
            await grades.of(request).send(enrol, "pupil")
            await grades.of(request).send(examine, "teacher")

        @app.on("enrol", once=True)
        async def enrol(request: Request) -> None:
            own = grades.of(request)
            own.state = ["enrolled", *(own.state if keeps_early else [])]

        @app.on("examine", once=True, cancellable=True)
        async def examine(request: Request) -> None:
            await trio.sleep(0.1)  # so the enrolment comes first, unless it is retried
            await grades.of(request).send(note, "pupil", ["passed"])

        @app.on("note", once=True)
        async def note(request: Request, new: list[str]) -> list[str]:
            grades.of(request).state += new
            return grades.of(request).state

        node = await start(cluster, app)
        await node.call(begin, "office")
        await trio.sleep(1)
        assert await node.call(note, "pupil", []) == ["enrolled", "passed"]

    return test


def test_a_sent_call_that_is_overtaken_fails_with_both_lines():
    verdict, summary = outcome(enrolling(keeps_early=False), "refuse at the call of school enrol")
    assert verdict == "fails"
    [line] = [line for line in summary.splitlines() if line.endswith("overtakes its retry")]
    assert line.startswith("school enrol 'pupil' (sent at test_explored_keys.py:")
    assert "and school note 'pupil' (sent at test_explored_keys.py:" in line
    assert outcome(enrolling(keeps_early=True), "refuse at the call of school enrol")[0] == "passes"


def billing(*, once, catches=False):
    """Return a test of a reminder that adds a fee, and then calls another key."""

    async def test(cluster):
        app, tariffs = Service("bills"), Service("tariffs")
        fees = app.own_keys(list[str], durable=True)

        @app.on("open", once=True)
        async def open_bill(request: Request) -> None:
            await fees.of(request).remind("fee", after=0.1)

        @app.on("show", idempotent=True)
        async def show(request: Request) -> list[str]:
            return fees.of(request).state

        @tariffs.on("check", idempotent=True)
        async def check(request: Request) -> None:
            pass

        async def add_fee(request: Request, reminder: Reminder) -> None:
            fees.of(request).state.append("fee")
            await request.node.call(check, None)

        async def add_fee_if_possible(request: Request, reminder: Reminder) -> None:
            with suppress(CallError):
                await request.node.call(check, None)
                fees.of(request).state.append("fee")

        fees.on_reminder("fee", once=once)(add_fee_if_possible if catches else add_fee)
        node = await start(cluster, app, tariffs)
        await node.call(open_bill, "ada")
        await trio.sleep(1)
        assert await node.call(show, "ada") == ["fee"]

    return test


@pytest.mark.parametrize(("once", "verdict"), [(False, "fails"), (True, "passes")])
def test_a_wrong_result_after_the_retry_of_a_reminder_fails(once, verdict):
    assert outcome(billing(once=once), "refuse")[0] == verdict


def test_a_wrong_result_after_the_retry_of_a_step_fails():
    async def test(cluster):
        flows, app = Workflows("letters"), Service("archive")
        letters = []

        @app.on("file", idempotent=True)
        async def file(request: Request) -> None:
            pass

        async def post(step: Step) -> None:
            letters.append("welcome")
            await step.node.call(file, "ada")

        @flows.workflow("greet")
        async def greet(run: WorkflowRun) -> None:
            await run.step(post)

        node = await start(cluster, flows, app)
        await greet.start(node, "one")
        await greet.result(node, "one")
        assert letters == ["welcome"]

    assert outcome(test, "refuse at the call of archive file")[0] == "fails"


def test_an_error_that_a_reminder_swallows_fails_with_its_line():
    verdict, summary = outcome(billing(once=True, catches=True), "refuse")
    assert (verdict, "the program catches Unreachable at test_explored_keys.py:" in summary) == ("fails", True)


@pytest.mark.parametrize("in_task", [False, True], ids=["call_many", "a task"])
def test_a_fallback_that_calls_again_only_warns_without_a_try_around_the_call(in_task):
    async def test(cluster):
        app = Service("post")

        @app.on("book", idempotent=True)
        async def book(request: Request) -> None:
            pass

        async def ask(node, carrier):
            await node.call(book, carrier)

        async def is_booked(node, carrier):
            if not in_task:
                return (await node.call_many(book, [carrier]))[carrier].error is None
            with suppress(ExceptionGroup):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(ask, node, carrier)
                return True
            return False

        @app.on("ship")
        async def ship(request: Request) -> str:
            for carrier in "air", "road":
                if await is_booked(request.node, carrier):
                    return carrier
            return "later"

        assert await (await start(cluster, app)).call(ship, "parcel") == "air"

    assert outcome(test, "refuse at the call of post book")[0] == "warns"


# ------------------------------------------------------------------------------------------------------- lasting errors


def printing(*, lease):
    """Return a test of a step that raises for as long as the try before it has reserved the printer."""

    async def test(cluster):
        flows = Workflows("prints")
        reserved_until = [0.0]

        async def print_page(step: Step) -> None:
            if trio.current_time() < reserved_until[0]:
                raise RuntimeError("reserved")
            reserved_until[0] = trio.current_time() + lease
            await trio.sleep(0.01)

        @flows.workflow("job")
        async def job(run: WorkflowRun) -> None:
            await run.step(print_page)

        node = await start(cluster, flows)
        await job.start(node, "one")
        await job.result(node, "one")

    return test


@pytest.fixture
def short_hangs(monkeypatch, in_a_sweep):
    if not in_a_sweep:
        monkeypatch.setattr(runs, "HANGS_AFTER", 30)
        monkeypatch.setattr(judge, "LEASES_END_WITHIN", 1)


@pytest.mark.parametrize(("lease", "verdict"), [(1e9, "fails"), pytest.param(200, "passes", marks=further)])
def test_a_step_that_raises_for_ever_fails_with_its_line_but_a_lease_may_end(lease, verdict, monkeypatch):
    monkeypatch.setattr(runs, "HANGS_AFTER", 180 if verdict == "passes" else 30)
    monkeypatch.setattr(judge, "LEASES_END_WITHIN", 200 if verdict == "passes" else 1)
    found, summary = outcome(printing(lease=lease), "crash at print_page+4")
    assert found == verdict, summary
    assert ("a step raises RuntimeError at test_explored_keys.py:" in summary) == (verdict == "fails")
    assert "swimring_accept" not in summary


@pytest.mark.usefixtures("short_hangs")
def test_a_run_that_a_crash_makes_stuck_fails():
    async def test(cluster):
        flows, app = Workflows("draws"), Service("tickets")
        issued = app.own_keys(int, durable=True)
        tries = []

        @app.on("issue", once=True)
        async def issue(request: Request, number: int) -> None:
            issued.of(request).state = number

        async def pick(step: Step) -> None:
            tries.append(None)
            await step.node.call(issue, "ada", len(tries))

        @flows.workflow("draw")
        async def draw(run: WorkflowRun) -> None:
            await run.step(pick)

        node = await start(cluster, flows, app)
        await draw.start(node, "one")
        await draw.result(node, "one")

    verdict, summary = outcome(test, "crash after pick+2")
    assert (verdict, "run 'one' of draw is stuck" in summary) == ("fails", True), summary


# ------------------------------------------------------------------------------------------------------ abandoned calls


def donating(*, sends):
    """Return a test of a transaction that credits another key, and checks that no coin is made or lost."""

    async def test(cluster):
        app = Service("fund")
        coins = app.own_keys(int, durable=True, sends=True)

        @app.on("add", once=True)
        async def add(request: Request, amount: int) -> int:
            coins.of(request).state += amount
            return coins.of(request).state

        @app.on("donate", once=True, cancellable=True)
        async def donate(request: Request) -> None:
            coins.of(request).state -= 1
            await (coins.of(request).send if sends else request.node.call)(add, "pot", 1)
            await trio.sleep(0.01)

        node = await start(cluster, app)
        for donor in "ada", "bob":
            await node.call(donate, donor)
        await trio.sleep(1)
        assert sum([await node.call(add, key, 0) for key in ("ada", "bob", "pot")]) == 0

    return test


@pytest.mark.parametrize(("sends", "verdict"), [(False, "fails"), (True, "passes")])
def test_all_answers_after_an_abandoned_call_are_as_if_it_was_never_sent_or_has_completed(sends, verdict):
    assert outcome(donating(sends=sends), "abandon at donate+4 #1", 2, is_strict=True)[0] == verdict


@pytest.mark.parametrize("answer", [lambda count: count, lambda _: None], ids=["never sent", "completed"])
def test_no_hour_is_simulated_if_the_answers_soon_fit_a_control(answer):
    times = []

    async def test(cluster):
        app = Service("visits")
        visits = []

        @app.on("visit")
        async def visit(request: Request) -> int | None:
            times.append(trio.current_time() - began)
            if answer(1):
                await trio.sleep(0.01)
            visits.append(request.key)
            await trio.sleep(0.01)
            return answer(len(visits))

        began = trio.current_time()
        node = await start(cluster, app)
        assert [await node.call(visit, guest) for guest in ("ada", "bob")] == [answer(1), answer(2)]
        assert len(visits) == 2

    assert verdict_of(test, f"abandon at visit+{4 if answer(1) else 6} #1 with call 2") == "survived"
    assert 45 < max(times) < 600


# ----------------------------------------------------------------------------------- a call between a crash and a retry


def uploading(key_of, check):
    """Return a test of a reminder that uploads a draft under the idempotency key ``key_of(reminder, draft)``."""

    async def test(cluster):
        app = Service("drafts")
        drafts = app.own_keys(str, durable=True)
        uploads = {}

        @app.on("edit", once=True)
        async def edit(request: Request, text: str) -> None:
            own = drafts.of(request)
            if not own.state:
                await own.remind("upload", after=1)
            own.state = text

        @drafts.on_reminder("upload", once=True)
        async def upload(request: Request, reminder: Reminder) -> None:
            own = drafts.of(request)
            uploads.setdefault(key_of(reminder, own.state), own.state)
            await trio.sleep(0.01)
            own.state = ""

        node = await start(cluster, app)
        for text in "old", "new":
            await node.call(edit, "letter", text)
            await trio.sleep(20)
        assert check([*uploads.values()])

    return test


@pytest.mark.parametrize(
    ("key_of", "check", "verdict"),
    [
        (lambda reminder, _: reminder.call_id, lambda texts: texts[-1] == "new", "fails with a crash"),
        (lambda _, draft: draft, lambda texts: texts[-1] == "new", "1 of 1 faults survived"),
        (lambda reminder, _: reminder.call_id, lambda texts: texts == ["old", "new"], "from the delay alone"),
    ],
    ids=["one key for two drafts", "a key for each draft", "a test that counts on punctual reminders"],
)
def test_a_call_comes_between_a_crash_and_the_retry_of_a_reminder(key_of, check, verdict):
    assert verdict in summary_of(uploading(key_of, check), only="crash after upload+4 #1 until call 2")
