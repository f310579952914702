"""Which trials a script offers, and in which order."""

from contextlib import suppress
from dataclasses import replace
from functools import cache

import pytest
import trio

from swimring import CallError, Request, Service
from swimring.testing.exploration.search.agenda import Agenda, Candidate, Family, Tier
from swimring.testing.exploration.search.faults import Kind, PointFault
from swimring.testing.exploration.search.kinds import KINDS, agenda_for, candidates_of
from swimring.testing.exploration.search.runs import Run, Trial
from swimring.testing.exploration.search.script import Script
from swimring.testing.exploration.search.verdicts import Judgement, Verdict
from tests.support.suite.explorations import script_of, start


@cache
def script():
    """Return the script of a shop with a fake, a caught call, a time limit, a cast, a commit and a read."""
    app, mail = Service("shop"), Service("mail")
    totals = app.own_keys(int, durable=True)

    @mail.on("send", idempotent=True)
    async def send(request: Request) -> None:
        pass

    @app.on("pay", once=True, cancellable=True)
    async def pay(request: Request) -> None:
        await trio.sleep(0.01)
        with suppress(CallError), trio.move_on_after(2):
            await request.node.call(send, None)
        await request.node.cast({"ns": "mail", "cmd": "send"})
        totals.of(request).state += 1

    @app.on("total", idempotent=True)
    async def total(request: Request) -> int:
        return totals.of(request).state

    async def test(cluster):
        node = await start(cluster, app, mail)
        await node.call(pay, "ada")
        await node.call(pay, "bob")
        assert await node.call(total, "ada") == 1

    return script_of(test)


def tiers_at(point, number=1, **options):
    """Return the kinds of the faults at a point, each with its suffix and its tier."""
    found = []
    for _, tier, [fault] in candidates_of(replace(script(), **options)):
        if (fault.point, fault.number) == (point, number):
            found.append(f"{str(fault).replace(f' {point} #{number}', '')}: {tier.name.lower()}")
    return ", ".join(found)


def popped(agenda, count, **sorts):
    return [str(agenda.pop(**sorts)[-1]) for _ in range(count)]


def of_hosts(tier):
    return ", ".join(f"{kind}: {tier}" for kind in ("crash", "partition", "pause", "freeze"))


ABANDON = "abandon with call 2: likely"
OVERLAPS = "overlap with call 2: likely, overlap with call 1: possible"
OFFERS = {
    "the sleep of a fake": (
        "at pay+2", 1, f"{of_hosts('likely')}, drain: likely, stall until call 2: likely, delay: likely, "
        f"delay until call 2: unlikely, cancel: likely, {ABANDON}, {OVERLAPS}",
    ),
    "the same sleep before a read": (
        "at pay+2", 2, f"{of_hosts('possible')}, drain: possible, stall: possible, delay: possible, cancel: possible, "
        "overlap with call 3: unlikely, overlap with call 2: possible",
    ),
    "a caught call": (
        "at the call of mail send from pay+4", 1, "delay: likely, delay until call 2: likely, refuse: likely, "
        "outage until call 2: likely, lose: possible, overlap with call 2: possible, overlap with call 1: possible",
    ),
    "its reply": (
        "at the reply of mail send from pay+4", 1,
        f"delay: likely, delay until call 2: likely, lose: likely, cancel: likely, {ABANDON}, {OVERLAPS}",
    ),
    "a wait within a time limit": ("at pay+4", 1, f"{of_hosts('likely')}, drain: likely"),
    "a cast": ("at the call of mail send from pay+5", 1, "delay: unlikely, delay until call 2: likely, lose: likely"),
    "a save after an exit": ("before a commit of shop", 1, ""),
    "a commit": ("after a commit of shop", 1, of_hosts("likely")),
    "the answer after it": ("at the answer of shop pay", 1, f"{of_hosts('possible')}, stall until call 2: likely"),
    "the reply to the test": ("at the reply of shop pay from the test", 1, "blackout: likely, roll: likely"),
    "the answer of a read": ("at the answer of shop total", 1, of_hosts("unlikely")),
    "the last reply": ("at the reply of shop total from the test", 1, ""),
}  # fmt: skip


@pytest.mark.parametrize("place", OFFERS)
def test_each_place_offers_its_faults(place):
    point, number, expected = OFFERS[place]
    assert tiers_at(point, number) == expected


def test_with_locks_a_call_within_a_time_limit_is_stalled_too():
    assert tiers_at("at pay+4", has_locks=True).endswith("stall until call 2: possible")


def test_families_take_turns_by_weight_and_the_crash_before_a_commit_is_first():
    faults = popped(agenda_for(script()), 20, extra=False)
    assert faults[0] == "crash after pay+5 #1"
    assert " ".join(fault.split()[0] for fault in faults) == (
        "crash refuse overlap delay crash outage overlap crash lose partition "
        "pause stall crash lose delay roll crash overlap delay freeze"
    )
    assert faults[9].removeprefix("partition") != faults[10].removeprefix("pause")


def test_extra_faults_have_queues_of_their_own():
    agenda = agenda_for(script())
    ordinary = agenda.ordinary_left()
    kinds = [fault.split()[0] for fault in popped(agenda, 8, ordinary=False)]
    assert kinds[:5] == ["cancel", "abandon", "blackout", "cancel", "abandon"]
    assert agenda.pop(ordinary=False) == ()
    assert len(agenda) == agenda.ordinary_left() == ordinary


def test_a_family_refuses_a_trial_of_the_other_sort():
    before_commit = PointFault(Kind.CRASH, "before a commit of shop", 1)
    with pytest.raises(AssertionError, match="wrong family"):
        Agenda([Candidate(Family.CRASHES, Tier.LIKELY, (before_commit,))])


def test_a_follow_up_is_next_once_and_a_postponed_family_waits():
    agenda = agenda_for(script())
    agenda.pop()
    before = len(agenda)
    drain = PointFault(Kind.DRAIN, "at pay+4", 1)
    agenda.add_next(Family.DRAINS, drain)
    assert (len(agenda), agenda.pop()) == (before, (drain,))
    agenda.add_next(Family.DRAINS, drain)
    agenda.halve_share(Family.CRASHES)
    assert len(agenda) == before - 1
    assert [fault.split()[0] for fault in popped(agenda, 12, extra=False)].count("crash") == 1


def test_a_second_crash_in_the_code_for_recovery_is_likelier_than_other_second_faults():
    first = PointFault(Kind.CRASH, "at pay+4", 1)
    revealed = ("at pay+2", 1), ("at pay+2", 2), ("before a commit of shop", 1)
    record = Script(passages={passage: script().passages[passage] for passage in revealed})
    survived = Judgement(Verdict.SURVIVED, Run(trial=Trial(faults=(first,)), record=record))
    agenda = Agenda([])
    KINDS[Kind.CRASH].follow_up(survived, Script(), agenda)
    candidates = agenda._queues[Family.SECOND_FAULTS]
    assert len(candidates) == 8
    likely = [faults for _, tier, faults in candidates if tier is Tier.LIKELY]
    assert likely == [(first, PointFault(Kind.CRASH, "at pay+2", 1))]
