"""The rules by which a search reads one run, and the words of its findings. No cluster runs here."""

import logging
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from swimring import ConnectionLost
from swimring.testing import InvariantBroken
from swimring.testing.exploration.logged_warnings import LoggedWarnings
from swimring.testing.exploration.search import reports
from swimring.testing.exploration.search.agenda import Agenda
from swimring.testing.exploration.search.answers import CallResult
from swimring.testing.exploration.search.fallbacks import Fallbacks
from swimring.testing.exploration.search.faults import Kind, PointFault
from swimring.testing.exploration.search.findings import AcceptedNames, Finding
from swimring.testing.exploration.search.judge import Judge
from swimring.testing.exploration.search.ordinary_trials import OrdinaryTrials
from swimring.testing.exploration.search.runs import Aftermath, Reopening, Run, Serial, StreamEnd, Timeline, Trial
from swimring.testing.exploration.search.script import Action, Passage, Script, Site, Step, Waiting
from swimring.testing.exploration.search.serial_orders import SerialOrders, outcome_of
from swimring.testing.exploration.search.trial_loop import Passed, Search
from swimring.testing.exploration.search.verdicts import RULES, Evidence, Severity, judge_run
from swimring.testing.exploration.trials import TrialRun

CRASH = PointFault(Kind.CRASH, "at pay+2", 1)


def ended_with(*errors, at=2.0, is_lasting=False, packages=(), hang=""):
    """Return a run with a crash at second 1, in which the test has ended with ``errors``."""
    return Run(
        trial=Trial(faults=(CRASH,), deadline=180),
        record=Script(user_packages=frozenset(packages)),
        timeline=Timeline(faults_began=(1.0,), fault_ended=170.0, test_ended=at),
        errors=errors,
        hang=hang,
        aftermath=Aftermath(is_fault_lasting=is_lasting),
    )


@pytest.mark.parametrize(
    ("error", "packages", "kind"),
    [
        (KeyError(), (), "fails"),
        (PermissionError(), (), "fails"),
        (FileExistsError(), (), "fails"),
        (FileNotFoundError(), (), "fails"),
        (ConnectionRefusedError(), (), "undecided"),
        (TimeoutError(), (), "undecided"),
        (OSError(), (), "undecided"),
        (ConnectionLost("cut"), (), "undecided"),
        (trio.BrokenResourceError(), (), "undecided"),
        (trio.BrokenResourceError(), ("trio",), "fails"),
    ],
)
def test_an_error_of_a_library_only_reports_the_fault_unless_that_package_is_the_program(error, packages, kind):
    assert judge_run(ended_with(error, packages=packages)).verdict == kind


def test_a_fault_that_still_lasts_excuses_an_assertion_but_no_invariant():
    assert "has not waited" in judge_run(ended_with(AssertionError(), is_lasting=True)).reason
    assert judge_run(ended_with(InvariantBroken("rule", 2, []), is_lasting=True)).verdict == "fails"


def test_a_hang_gets_a_second_look_and_a_reported_fault_gets_none():
    hung = judge_run(ended_with(at=180, hang="it hangs"))
    assert (hung.verdict, hung.needs_second_look) == ("undecided", True)
    assert not judge_run(ended_with(ConnectionLost("cut"))).needs_second_look


def test_an_accepted_name_counts_its_trials_and_its_lost_replies():
    accepted = AcceptedNames(["mail", "shop"])
    accepted.count("mail", [PointFault(Kind.LOSE, "at the call of mail send", 1)])
    accepted.count("shop", [CRASH, PointFault(Kind.LOSE, "at the reply of shop price", 1)])
    mail, shop = accepted.lines(reached={"mail", "shop"})
    assert mail == "accepted: mail (1 trial left out)"
    assert shop.startswith("accepted: shop (2 trials left out); 1 with a lost reply")


def test_a_plain_crash_needs_no_explanation():
    run = ended_with()
    run.record.passages[CRASH.point, CRASH.number] = SimpleNamespace(action="commit", step=None, host="n1")
    assert list(reports.explain(Script(), run, run)) == []


def test_of_many_outcomes_a_report_shows_the_first_and_the_last():
    assert reports._comparison([*"1234"], [*"1234"]) == "1, then 2 more, then 4 (the same)"


def test_a_logged_event_warns_unless_it_is_accepted_and_the_test_sees_only_the_usual_events(caplog):
    events = [("once.undone", "mail send")]

    def run_test(_run):
        for event, handler in events:
            logging.getLogger("swimring.ownership").warning(event, extra={"event": event, "swimring_handler": handler})
        return []

    logged = LoggedWarnings(run_test)
    logged.run_test(TrialRun(Trial()))
    events.append(("once.changed", "shop pay"))
    logged.run_test(TrialRun(Trial()))
    assert caplog.messages == ["once.undone"] * 2
    [[_, line, advice]] = logged.warnings(accepted={"mail"}, reached={"shop"})
    assert (line, advice[-8:]) == ("once.changed: once.changed", '("shop")')


# ------------------------------------------------------------------------------------------ with runs that are made up


def step_of(number, key="ada", *, sleeps_before=0):
    call = SimpleNamespace(ns="shop", cmd="pay", key=key, idempotent=False)
    return Step(
        id=number, number=number, call=call, method="request", label="", is_sequential=True,
        sleeps_before=sleeps_before, streams_before=0,
    )  # fmt: skip


def script_with(steps, *points, action=Action.CALL):
    """Return a script in which the first of ``steps`` passes each of ``points``."""
    script = Script(steps={step.id: step for step in steps}, ended=2.0)
    for point in points:
        script.passages[point, 1] = Passage(
            point=point, number=1, action=action, site=Site(name=point), step=steps[0], test_waits=Waiting.FOR_STEP
        )
    return script


def answering(trial, script, *values, **fields):
    answers = {number: CallResult(value) for number, value in enumerate(values, 1)}
    return Run(trial=trial, record=script, answers=answers, **fields)


@pytest.mark.parametrize(("key", "overtaker"), [("ada", 2), ("bob", 0)])
def test_across_a_sleep_only_a_step_of_the_same_key_overtakes(key, overtaker):
    script = script_with([step_of(1), step_of(2, key, sleeps_before=1)], CRASH.point)
    assert script.overtaker(script.passage_of(CRASH)) == overtaker


def test_each_evidence_has_one_rule_before_those_for_a_single_run():
    assert [rule.condition for rule in RULES[: len(Evidence)]] == list(Evidence)


def test_a_broken_stream_gets_a_second_look_even_if_keys_were_lost_and_a_refusal_gets_none():
    run = ended_with(AssertionError())
    assert not judge_run(run, Evidence.SERIAL_BUT_FOR_REFUSAL).needs_second_look
    with_loss = replace(run, aftermath=Aftermath(lost_services=frozenset({"shop"})))
    assert not judge_run(with_loss).needs_second_look
    assert judge_run(replace(with_loss, stream=StreamEnd.BROKEN)).needs_second_look


@pytest.mark.parametrize(
    ("repeated_at", "usual", "is_lasting"), [(216, {}, True), (214, {}, False), (216, {"a step raises": 1}, False)]
)
def test_an_error_lasts_if_it_is_repeated_after_the_recovery_and_the_script_lacks_it(repeated_at, usual, is_lasting):
    trial = Trial(faults=(CRASH,), script=Script(failed_work=usual))
    run = replace(ended_with(), trial=trial, record=Script(failed_work={"a step raises": repeated_at}))
    assert bool(run.lasting_error) == is_lasting


def test_an_ordinary_trial_can_warn_without_a_call_to_blame():
    script = Script()
    trials = OrdinaryTrials(None, script, Agenda((), has_locks=False), AcceptedNames([]))
    trials.warn(Finding(ended_with(KeyError()), ["details"], Severity.NEVER_FAILS))
    assert [lines[1:] for lines in trials.warnings.values()] == [["details"]]


@pytest.mark.parametrize(
    "fields",
    [{"instead": Reopening(0, 2.0)}, {"is_prompted": True}, {"sends_partner": False}, {"is_further_behind": True}],
)
def test_a_trial_refuses_a_combination_that_means_nothing(fields):
    with pytest.raises(AssertionError):
        Trial(faults=(CRASH,), **fields)


def test_a_crash_extends_the_time_limits_only_when_it_is_prompted_or_gets_a_second_look():
    script = Script(ended=2.0)
    trial = Trial.of((CRASH,), script)
    assert not trial.extends_time_limits
    assert trial.prompted(script).extends_time_limits
    assert Trial.of((CRASH._replace(as_extra=True),), script).extends_time_limits


def test_a_run_without_faults_is_given_up_three_minutes_after_its_usual_end():
    assert Trial.without_faults(Script(ended=2.0)).deadline == 182


@pytest.mark.parametrize(("error", "verdict"), [(ConnectionLost("cut"), "survived"), (KeyError(), "fails")])
def test_a_stream_that_is_served_again_makes_up_only_for_the_report_of_the_fault(error, verdict):
    run = replace(ended_with(error), stream=StreamEnd.SERVED_AGAIN, reopening=Reopening(0, 2.0))
    assert judge_run(run).verdict == verdict


@pytest.mark.parametrize(("answers", "is_matched"), [((1, 2), True), ((2, 1), True), ((1, 1), False)])
def test_an_overlap_matches_only_the_answers_of_a_serial_order(answers, is_matched):
    steps = step_of(1), step_of(2)
    script = script_with(steps)

    def run_trial(trial):
        return answering(trial, script, *((1, 2) if trial.serial.order[0] == "first" else (2, 1)))

    orders = SerialOrders(run_trial, script, Trial(), Serial(*steps), hold=0)
    assert orders.match(outcome_of(answering(Trial(), script, *answers))) == is_matched


@pytest.mark.parametrize(("answer", "is_clean"), [("sorry", True), ("maybe", False)])
def test_a_fallback_is_clean_only_if_the_caller_gets_the_answer_of_a_refused_call(answer, is_clean):
    site = Site(name="shelf take")
    call = "at the call of shelf take"
    script = script_with([step_of(1)], CRASH.point, call)

    def run_trial(trial):
        points = tuple(fault.point for fault in trial.faults)
        return answering(trial, script, {(): "enjoy", (call,): "sorry", (CRASH.point,): answer}[points])

    crashed = Run(trial=Trial(faults=(CRASH,)), record=replace(script, failed_calls=[(site, ConnectionLost)]))
    found = Fallbacks(run_trial, script, Judge(run_trial, script)).find_clean_fallback(crashed)
    assert (found == site) == is_clean


@pytest.mark.parametrize(("shows_size", "verdict"), [(False, "fails"), (True, "undecided")])
def test_a_skew_within_one_key_fails_only_if_its_size_does_not_matter(shows_size, verdict):
    skew = PointFault(Kind.SKEW, "at the clock of pay+2", 1)
    script = script_with([step_of(1)], skew.point, action=Action.STAMP)

    def run_trial(trial):
        errors = [AssertionError(trial.skew if shows_size else "order")] if trial.faults else []
        return replace(ended_with(*errors), trial=trial, record=script)

    assert Judge(run_trial, script).judge(Trial.of((skew,), script)).verdict == verdict


def test_an_extra_trial_that_survives_gives_no_warning():
    script = script_with([step_of(1)], "before a commit of shop", action=Action.SAVE)

    def run_trial(trial):
        return replace(ended_with(), trial=trial, record=script)

    search = Search(run_trial, script, most_trials=2, is_strict=False, accepted=())
    search.run()
    assert (search.extra_tried, search.warnings()) == (1, [])


def test_a_quick_run_keeps_the_gap_of_an_abandoned_call_and_the_gap_changes_no_recovery():
    abandon = PointFault(Kind.ABANDON, CRASH.point, 1, partner=2)
    trial = Trial.of((abandon,), Script(ended=2.0)).with_gap(600)
    assert (trial.quick().gap, trial.recovers_within) == (600, Trial().recovers_within)


def search_with_a_global(script, *, broken_by, is_strict):
    """Return a search in which every trial survives, but a run without faults fails after the fault ``broken_by``."""
    tried = []

    def run_trial(trial):
        tried.extend(map(str, trial.faults))
        errors = [AssertionError()] if broken_by in tried and not trial.faults else []
        timeline = Timeline(faults_began=(1.0,) * len(trial.faults), test_ended=2.0)
        return Run(trial=trial, record=script, timeline=timeline, errors=errors)

    return Search(run_trial, script, most_trials=100, is_strict=is_strict, accepted=())


@pytest.mark.parametrize("is_strict", [False, True])
def test_a_last_extra_trial_that_survives_but_breaks_a_global_gets_the_blame(is_strict):
    script = script_with([step_of(1)], "before a commit of shop", action=Action.SAVE)
    search = search_with_a_global(script, broken_by="crash before a commit of shop #1", is_strict=is_strict)
    result = search.run()
    assert search.has_broken_a_global
    assert isinstance(result, Finding) == is_strict
    [report] = [result.report] if is_strict else search.warnings()
    assert "to see it again: --swimring-fault 'crash before a commit of shop #1'" in report


def test_an_extra_trial_gets_no_blame_for_a_global_once_an_ordinary_one_has_passed():
    script = script_with([step_of(1)], "before a commit of shop", action=Action.SAVE)
    script.passages.update(script_with([step_of(1)], "after pay+2", action=Action.EXIT).passages)
    search = search_with_a_global(script, broken_by="freeze after pay+2 #1", is_strict=True)
    assert isinstance(search.run(), Passed)  # pytest's own run then fails
    assert search.extra_tried == 1
