"""The rules of a stored run, without a node: what follows a try, and which timer ends first."""

from dataclasses import replace

import pytest

from swimring.recipes.workflows.pending import CANCELLED, TIMED_OUT, Outcome, Pending, TryResult
from swimring.recipes.workflows.reports import warn_of_old_try
from swimring.recipes.workflows.run_state import MAX_SIGNALS, MAX_VALUE, RunState, Waiter, WaitingSignal

TOO_POOR = Outcome(b"", "TooPoor")


def call(**fields):
    return Pending(kind="call", name="add", number=1, began=100, **fields)


def end_a_try(pending, result, *, now=100, chance=0):
    pending.begin_try(node="n1", process="p", now=now)
    return pending.end_try(result, now=now, chance=chance)


def test_a_continued_run_has_new_ids_for_equal_steps_and_counts_on():
    state = RunState(workflow="job", token="first", arguments={"a": b"1"})
    ids = set()
    for token in "second", "third":
        state.add_pending("step 1", kind="step", name="charge", origin="", now=0)
        ids.add(state.id_of_tries("step 1"))
        state.note_appended(state.entry_for("step 1", Outcome(), asked=0, now=0))
        state.begin_anew({"a": token.encode()}, version=2, token=token)
    assert len(ids) == 2
    assert (state.begun, state.finished, state.version, state.started_with) == (2, 0, 2, {"a": b"1"})


def test_the_pauses_after_failures_double_up_to_five_minutes_and_chance_takes_a_fifth():
    pending = call()
    pauses = []
    for _ in range(11):
        end_a_try(pending, TryResult("raised"))
        pauses.append(pending.due - 100)
    assert pauses == [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]
    end_a_try(pending, TryResult("raised"), chance=0.5)
    assert pending.pause == pytest.approx(270)


@pytest.mark.parametrize(
    ("earlier", "result", "is_final"),
    [
        (None, TryResult("refused", TOO_POOR), True),
        ("refused", TryResult("refused", TOO_POOR), True),
        ("raised", TryResult("refused", TOO_POOR), False),
        ("raised", TryResult("raised", TOO_POOR), True),
        ("unanswered", TryResult("raised", TOO_POOR), False),
        ("interrupted", TryResult("raised", TOO_POOR), False),
        ("unanswered", TryResult("raised", TOO_POOR, is_stored=True), True),
        ("unanswered", TryResult("returned", Outcome(b"1")), True),
    ],
)
def test_an_error_is_the_outcome_only_if_no_other_try_can_succeed(earlier, result, is_final):
    pending = call()
    if earlier:
        assert end_a_try(pending, TryResult(earlier)) is None
    assert end_a_try(pending, result) == (result.outcome if is_final else None)
    assert not pending.is_trying


def test_the_age_of_a_try_counts_from_the_first_that_may_have_had_an_effect():
    pending = call()
    assert [pending.begin_try(node="n1", process="p", now=now) for now in (100, 107, 90)] == [0, 8, 1]
    assert pending.tries == 3


@pytest.mark.parametrize(("now", "pause"), [(101, 60), (400, 300), (9_000, 3_600)])
def test_a_parent_looks_at_its_child_ever_more_rarely_and_forgets_its_failures(now, pause):
    pending = call(failures=3, is_in_doubt=True)
    end_a_try(pending, TryResult("waiting"), now=now)
    assert (pending.due, pending.failures, pending.since, pending.is_in_doubt) == (now + pause, 0, None, False)


@pytest.mark.parametrize(
    ("ending", "count", "reason"),
    [("raised", 3, "failed 3 times: why"), ("lost", 5, "5 tries of call add in a row"), ("unstorable", 1, "but why")],
)
def test_an_operation_is_given_up_until_it_is_resumed(ending, count, reason):
    pending = call()
    for _ in range(count):
        assert pending.reason_to_give_up(most_failures=3) is None
        end_a_try(pending, TryResult(ending, problem="why"))
    assert reason in pending.reason_to_give_up(most_failures=3)
    pending.resume()
    assert (pending.failures, pending.lost, pending.is_unstorable, pending.due) == (0, 0, False, 0)


def test_an_operation_that_runs_again_keeps_nothing_of_its_earlier_id():
    used = {"stored_errors": 2, "since": 5, "is_in_doubt": True, "notes": b"x", "has_all_notes": False}
    pending = call(**used, failures=2, decision=TOO_POOR)
    pending.run_again()
    assert pending == call(generation=1, due=0)


@pytest.mark.parametrize(("seconds", "until", "due"), [(10, None, 15), (None, 110, 110), (None, None, None)])
def test_a_clock_that_was_ahead_prolongs_no_sleep_and_moves_no_named_moment(seconds, until, due):
    sleep = Pending(kind="sleep", name="", number=1, began=100)
    sleep.set_timer(seconds=seconds, until=until)
    sleep.clamp(now=5)
    assert sleep.due == due


def timers(**dues):
    state = RunState()
    for name, due in dues.items():
        kind = "sleep" if name.startswith("sleep") else "wait"
        state.add_pending(name, kind=kind, name="paid", origin="", now=0).set_timer(seconds=None, until=due)
    return state


@pytest.mark.parametrize(
    ("dues", "arrived", "first"),
    [
        ({"sleep": 11, "wait": None}, None, None),
        ({"sleep": 10, "wait": None}, None, ("sleep", Outcome())),
        ({"sleep": 7, "wait": 5}, None, ("wait", TIMED_OUT)),
        ({"sleep": 5, "wait": 5}, None, ("sleep", Outcome())),
        ({"sleep": 5, "wait": None}, 5, ("wait", Outcome(b"1"))),
        ({"sleep": 5, "wait": None}, 6, ("sleep", Outcome())),
        ({"wait": None, "younger wait": None}, 900, ("wait", Outcome(b"1"))),
    ],
)
def test_timers_end_in_the_order_of_their_times(dues, arrived, first):
    state = timers(**dues)
    if arrived is not None:
        state.add_signal(WaitingSignal("paid", b"1", arrived))
    assert state.end_timer(now=10) == first


def test_the_oldest_timer_gets_the_one_cancellation():
    state = timers(wait=None, sleep=0)
    state.request_cancellation()
    assert state.end_timer(now=10) == ("wait", CANCELLED)
    state.note_appended(state.entry_for("wait", CANCELLED, asked=0, now=10))
    state.request_cancellation()
    assert state.end_timer(now=10) == ("sleep", Outcome())


@pytest.mark.parametrize("sizes", [[0] * MAX_SIGNALS, [MAX_VALUE - 1, 1]], ids=["count", "bytes"])
def test_the_signals_of_a_run_are_bounded(sizes):
    state = RunState()
    for size in sizes:
        state.add_signal(WaitingSignal("paid", bytes(size), 0))
    with pytest.raises(ValueError, match="at most 100 signals"):
        state.add_signal(WaitingSignal("paid", b"1", 0))


def test_a_run_keeps_its_latest_hundred_parents_once_each():
    state = RunState()
    parent = Waiter("flows", "a", 0)
    for number in [*range(101), 100]:
        state.add_waiter(replace(parent, number=number))
    assert [waiter.number for waiter in state.waiters] == list(range(1, 101))


@pytest.mark.parametrize(("hours", "is_in_doubt", "warns"), [(23, True, False), (30, True, True), (30, False, False)])
def test_an_operator_is_warned_of_a_try_in_doubt_that_is_older_than_a_day(hours, is_in_doubt, warns):
    warning = warn_of_old_try(call(since=100, is_in_doubt=is_in_doubt), now=100 + hours * 3600)
    assert (f"may have had its effect {hours} hours ago" in warning) == bool(warning) == warns
