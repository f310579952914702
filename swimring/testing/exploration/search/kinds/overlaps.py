"""The races between two steps. `overlap_judge` checks them."""

# ruff: noqa: ARG002, D102 - `TrialKind` has the signatures, and their docstrings

from collections import Counter
from collections.abc import Iterator
from itertools import pairwise, takewhile
from typing import Final

from swimring.testing.exploration.search.agenda import Agenda, Candidate, Family, Tier
from swimring.testing.exploration.search.background_work import rivals_at
from swimring.testing.exploration.search.faults import Kind, PointFault
from swimring.testing.exploration.search.runs import Run
from swimring.testing.exploration.search.script import Action, Caller, Passage, Script, Step, Waiting
from swimring.testing.exploration.search.verdicts import Judgement, Verdict
from swimring.testing.world.runtime.fault_points import describe_lines

from .passages import MOST_PASSAGES, read_only_steps
from .trial_kind import TrialKind

_CAN_BE_HELD: Final = frozenset({Action.SLEEP, Action.SOCKET, Action.AWAIT, Action.TURN, Action.CALL, Action.REPLY})
_MOST_PAGES: Final = 4
"""How often a stream is held at one point. A call may matter only once the stream is past the item that it changes."""


class Overlap(TrialKind):
    """A step is held at a point, while its *partner* is sent: another step, or a copy of the held one."""

    kind = Kind.OVERLAP
    family = Family.OVERLAPS

    def trials_of(self, script: Script) -> Iterator[Candidate]:
        of_work = {overlap: tier for tier, overlap in _races_of_work(script)}
        for overlap, tier in of_work.items():
            yield Candidate(Family.SLOW_OVERLAPS, tier, (overlap,))
        for tier, overlap in *_races_of_followers(script), *races_of_streams(script):
            yield Candidate(Family.OVERLAPS, tier, (overlap,))
        for tier, overlap in _races(script):
            yield Candidate(Family.OVERLAPS, tier, (overlap,))
            # Work in the background, such as a poller, may see the step half done only if the step is held for longer.
            precedes_background_work = script.passage_of(overlap).at < script.background_until
            slow = overlap._replace(is_slow=True)
            if tier is Tier.LIKELY and precedes_background_work and slow not in of_work:  # case: slow poller
                yield Candidate(Family.SLOW_OVERLAPS, tier, (slow,))
            # Steps without a key are spread over the nodes. They share a node's resources only if both go to one, as
            # they do in an extra trial.
            if script.has_several_nodes and script.step(overlap.partner).call.key is None:
                yield Candidate(Family.OVERLAPS_ON_ONE_NODE, tier, (overlap._replace(as_extra=True),))

    def follow_up(self, judgement: Judgement, script: Script, agenda: Agenda) -> None:
        """Ask again if an idempotent partner has got an old answer. That was right then, but a cache may keep it."""
        run = judgement.run
        pair = run.trial.pair
        if pair is None or pair.asks_again or run.trial.postponed or judgement.verdict is not Verdict.SURVIVED:
            return
        partner = pair.partner
        is_later_read = partner.is_question and partner.number > pair.first.number and not partner.may_follow
        has_old_answer = str(run.answers.get(partner.id, partner.answer)) != str(partner.answer)
        if is_later_read and has_old_answer and partner.handler != pair.first.handler:
            agenda.add_next(self.family, run.fault._replace(asks_again=True))  # case: stale cache

    def describe(self, failed: Run, script: Script) -> Iterator[str]:
        yield from self._describe_race(failed, script)
        if failed.fault.asks_again:
            later = script.step(failed.fault.partner)
            answer = f", and gets {failed.answers[later.id]!s:.80}" if later.id in failed.answers else ""
            yield f"after both have ended, the test sends {later.label} again{answer}"

    def _describe_race(self, failed: Run, script: Script) -> Iterator[str]:
        held = failed.passage.step
        if held is None:
            return
        if postponed := failed.trial.postponed:
            waits = "waits there" if failed.passage.stream else "and a second such call wait"
            yield f"{held.label} {waits}, and only then is the earlier call {postponed.label} sent"
            return
        is_copy = failed.fault.partner == held.number
        partner = "the same call again" if is_copy else script.step(failed.fault.partner).label
        passage = script.passages.get((failed.fault.point, failed.fault.number))
        if failed.fault.is_slow and passage is not None and passage.is_in_background:
            yield f"work in the background waits there, and meanwhile another caller sends {partner}"
            if not passage.site.lines:
                yield from _name_last_workflow(failed)
            return
        yield f"{held.label} waits there, and meanwhile another caller sends {partner}"
        if failed.fault.is_slow:
            yield "the first call waits on until the work in the background has run"


class Retry(TrialKind):
    """The reply to an idempotent write is lost. The *partner*, the next write of that key, comes before the retry.

    That shows a handler which recognises only a repetition of its last call. A plain setter passes, since the result is
    that of the two steps in the other order.
    """

    kind = Kind.RETRY
    family = Family.LATE_RETRIES

    def trials_at(self, passage: Passage, script: Script) -> Iterator[Candidate]:
        step = passage.step
        if step is None or passage.held_step is not step or not _is_reply_to_idempotent_write(passage, script):
            return
        handler, service = passage.site.called
        for later in script.following(step):
            writes = [
                other.site.called[0]
                for other in script.passages.values()
                if other.step is later
                and other.site.retried_key == passage.site.retried_key
                and other.site.called[1] == service
                and _is_reply_to_idempotent_write(other, script)
            ]
            is_write_of_test = later.target == (service, passage.site.retried_key) and later.has_effect
            if (writes or is_write_of_test) and not later.needs_answer_of(step):
                # A call of another handler, such as a checkout, may be one that no client sends before this reply.
                is_alike = handler in writes
                fault = PointFault(
                    self.kind, passage.point, passage.number, partner=later.number, as_extra=not is_alike
                )
                yield Candidate(self.family if is_alike else Family.OVERTAKEN_RETRIES, Tier.LIKELY, (fault,))
                return

    def describe(self, failed: Run, script: Script) -> Iterator[str]:
        partner = script.step(failed.fault.partner).label
        yield f"the handler has run, another caller sends {partner}, and then swimring repeats the idempotent call"


def _is_reply_to_idempotent_write(passage: Passage, script: Script) -> bool:
    site = passage.site
    if passage.action is not Action.REPLY or site.retried_key is None or passage.test_waits is not Waiting.FOR_STEP:
        return False
    if site.caller is Caller.TEST:
        return passage.step is not None and passage.step.has_effect
    during_call = takewhile(lambda earlier: earlier.site is not site, script.up_to(passage))
    commits = {earlier.site.called for earlier in during_call if earlier.action is Action.COMMIT}
    return site.caller is Caller.SERVICE and site.called[1:] in commits


def _name_last_workflow(run: Run) -> Iterator[str]:
    """Yield the last line that has asked for a call. swimring makes that of a workflow in a task of its own."""
    earlier = run.record.up_to(run.passage)
    if calls := [passage.site.lines for passage in earlier if passage.action is Action.AWAITED_CALL]:
        function, _ = calls[0][0]
        yield f"the last call was awaited in {function.co_name}, at {describe_lines(calls[0])}"


def _races(script: Script) -> Iterator[tuple[Tier, PointFault]]:
    """Yield each step, held at one of its points, with each partner that is likely to race with it."""
    reads = read_only_steps(script)
    seen: set[object] = set()
    for passage, step in _holding_points(script):
        later = script.following(step)
        of_same_handler = [other for other in later if other.handler == step.handler]
        with_effect = [other for other in later if other not in reads]
        # The last partner is a copy of the held step. A `dict` drops duplicates, and keeps the order.
        for partner in dict.fromkeys([*of_same_handler[:1], *with_effect[:1], *later[:1], step]):
            if partner.needs_answer_of(step):
                continue  # no client could send it before the held step has ended
            is_copy = partner is step
            race = passage.point, step.handler, partner.handler, is_copy
            is_new = race not in seen
            seen.add(race)
            # Little happens between a reply and the handler's next request, so a hold at either mostly shows the same.
            repeats_last_reply = passage.action is Action.CALL and not passage.site.asks_for_lock
            # Another step of the handler covers most of what a copy would show.
            is_needless_copy = is_copy and (bool(of_same_handler) or not step.has_effect)
            if partner in reads:
                tier = Tier.UNLIKELY
            elif not is_new or repeats_last_reply or is_needless_copy:
                tier = Tier.POSSIBLE
            else:
                tier = Tier.LIKELY
            yield tier, PointFault(Kind.OVERLAP, passage.point, passage.number, partner=partner.number)


def _races_of_followers(script: Script) -> Iterator[tuple[Tier, PointFault]]:
    """Yield each step that may wait for the write before it, with a second such call. That write is postponed."""
    for write, step in pairwise(script.steps.values()):
        is_enabled = write.is_sequential and write.has_effect and write.handler != step.handler
        request = script.request_of(step) if step.may_follow and step.has_effect and step.is_sequential else None
        if request and request.number == 1 and is_enabled and not step.needs_answer_of(write):
            partner = next((later for later in script.following(step) if later.handler == step.handler), step)
            yield Tier.LIKELY, PointFault(Kind.OVERLAP, request.point, request.number, partner=partner.number)


def _races_of_work(script: Script) -> Iterator[tuple[Tier, PointFault]]:
    """Yield the work in the background, held at one of its points until a rival has done its own work."""
    passed = Counter[object]()
    seen: set[object] = set()
    for passage in filter(_ends_a_wait, script.passages.values()):
        passed[passage.point] += 1
        if passed[passage.point] > MOST_PASSAGES:
            continue
        for rival in rivals_at(passage, script):
            race = passage.point, rival.handler
            tier = Tier.POSSIBLE if race in seen else Tier.LIKELY
            seen.add(race)
            yield tier, PointFault(Kind.OVERLAP, passage.point, passage.number, partner=rival.number, is_slow=True)


def races_of_streams(script: Script) -> Iterator[tuple[Tier, PointFault]]:
    """Yield each stream that the test reads to its end, held at one of its points, with the writes next to it."""
    reads = read_only_steps(script)
    passed = Counter[object]()
    for passage in filter(_ends_a_wait, script.passages.values()):
        stream = passage.held_step
        if stream is None or stream is not passage.stream:
            continue
        passed[passage.point, stream] += 1
        count = passed[passage.point, stream]
        if count > _MOST_PAGES:
            continue
        later = [step for step in script.following(stream) if step not in reads]
        tier = Tier.LIKELY if count <= MOST_PASSAGES else Tier.POSSIBLE
        for partner in *later, *_writes_to_postpone(stream, script, reads):
            yield tier, PointFault(Kind.OVERLAP, passage.point, passage.number, partner=partner.number)


def _writes_to_postpone(stream: Step, script: Script, reads: set[Step]) -> list[Step]:
    """Return the last call before ``stream`` that may write, and the last that is known to."""
    if not script.has_steady_items(stream):
        return []
    possible = [step for step in script.preceding(stream) if step not in reads]
    known = [step for step in possible if step.has_effect]
    return [step for step in dict.fromkeys(known[-1:] + possible[-1:]) if not stream.needs_answer_of(step)]


def _ends_a_wait(passage: Passage) -> bool:
    """Return whether the program can be held at ``passage``, after it may have read something."""
    is_of_program = passage.site.caller is Caller.SERVICE or passage.is_in_background
    return is_of_program and passage.action in _CAN_BE_HELD - {Action.CALL}


def _holding_points(script: Script) -> Iterator[tuple[Passage, Step]]:
    """Yield the passages at which a step can be held, each with that step."""
    passed = Counter[object]()
    locks_asked = Counter[object]()
    for passage in script.passages.values():
        step = passage.step
        if step is None or not step.is_sequential or passage.test_waits is not Waiting.FOR_STEP:
            continue
        if passage.site.asks_for_lock and passage.action is Action.CALL:
            # Opposite locks: two calls deadlock only if one is held with its first lock, before it asks for the next.
            locks_before = locks_asked[step]
            locks_asked[step] += 1
            if 0 < locks_before <= MOST_PASSAGES:
                yield passage, step
        if passage.site.caller is not Caller.SERVICE:
            continue
        passed[passage.point, step] += 1
        if passage.action in _CAN_BE_HELD and passed[passage.point, step] <= MOST_PASSAGES:
            yield passage, step
