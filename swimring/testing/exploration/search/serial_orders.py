"""Compare an overlap of two calls with the same calls made one after the other.

A plain test expects the order in which it is written, so it can fail in an overlap that is sound:

    ada and bob ask for the last seat   ->   bob gets it     sound: that is the order bob, ada
                                        ->   bob is "busy"   undecided: the rest is as if bob had not called
                                        ->   both get it     a bug: no order gives that
    bob reads a page that ada edits     ->   (1, "text 2")   a bug: it has the shape of the serial answers

The standard name is linearizability. The program itself serves as its sequential model, as in Line-Up.

In an overlap the "first" step is held back while the "partner" is sent. All runs here are prompted, since a test stops
at its first failed assertion.

A stream is no snapshot: it may rightly have old items beside new ones. But it must not skip or repeat an item that the
partner leaves alone. `background_work` has the orders for work that outlives its step.

The comparison ignores the order of items, and values such as random ids and times. It finds these values by a *shifted*
run, which makes the same calls a little later and with other random numbers: what changes there means nothing.
"""

import itertools
from collections.abc import Callable, Hashable, Mapping
from dataclasses import replace
from typing import Final

from .answers import COMMON_VALUES, CallResult, leaves, plain, rows_in, shape, unordered
from .runs import Role, Run, RunTrial, Serial, Trial
from .script import NO_ANSWER, Script
from .symptoms import failing_line, is_undeclared

type Outcome = dict[Hashable, object]
"""The program's answer to each step, by the step's id, and the entry `FAILURE`."""
FAILURE: Final = "failure"
"""The id under which an outcome says how the test has failed, or has None. It is compared like the answer of a step."""

_ORDERS: Final[tuple[tuple[Role, ...], ...]] = ("partner", "first"), ("first", "partner")
_INCOMPLETE_ORDERS: Final[tuple[tuple[Role, ...], ...]] = ("first",), ("partner",), ()
_GAPS: Final = 0.0, 1.0
"""Seconds. In the longer gap, the work that the earlier call has left to the background gets done."""


def outcome_of(run: Run) -> Outcome:
    """Return the outcome of a prompted ``run``.

    The test has got the answers that it expects, but can still fail at an assertion about something else, such as the
    charges that a fake bank has recorded. The outcome then has that line and the two sides of its comparison, unless
    they differ only in the order of their items.
    """
    failure = None
    if run.errors and not run.fails_by_order:
        failure = [failing_line(run.errors[0]), *run.compared]
    return {FAILURE: failure, **{step_id: plain(answer) for step_id, answer in run.answers.items()}}


def failing_line_in(outcome: Outcome) -> object:
    """Return the line at which the test has failed; None if it has not."""
    failure = outcome[FAILURE]
    return failure[0] if isinstance(failure, list) else None


def differences(found: Outcome, usual: Outcome, run_shifted: Callable[[], Outcome]) -> set[Hashable]:
    """Return the calls whose answers differ, apart from values that change if the run of ``usual`` is shifted."""
    different = {
        step_id for step_id in found.keys() & usual.keys() if unordered(found[step_id]) != unordered(usual[step_id])
    }
    if not different:
        return different  # this saves the shifted run
    shifted = run_shifted()
    # Values that both runs have are stable. All others are blanked: if the seat is 7 in both, and the ticket is
    # "x3" in one and "k9" in the other, [7, "x3"] is compared as [7, ""].
    stable = leaves(*usual.values()) & leaves(*shifted.values())

    def blurred(answer: object) -> object:
        return unordered(answer, lambda leaf: leaf if leaf in stable else "")

    truly_different = set()
    for step_id in different:
        # If the answer changes with the shift even after the blanking, as a list of random length does, ignore it.
        has_stable_form = blurred(usual[step_id]) == blurred(shifted.get(step_id))
        if has_stable_form and blurred(found[step_id]) != blurred(usual[step_id]):
            truly_different.add(step_id)
    return truly_different


class SerialOrders:
    """The runs without an overlap for one pair of calls. Each is made when it is first needed.

    A `Serial` describes one such run: the two steps, which of them are sent in which order, and the gap between them.
    ``pair`` is the one that only names the steps. Each ``order`` below is a variant of it.
    """

    def __init__(self, run_trial: RunTrial, script: Script, overlap: Trial, pair: Serial, *, hold: float) -> None:
        """Let these runs wait as long after ``pair`` as ``overlap`` does.

        A slow overlap holds its first call for ``hold`` seconds, until work in the background has run. Others pass 0.
        """
        self._run_trial = run_trial
        self._steps = script.steps.values()
        self._calls = script.calls
        self._trial = overlap.prompted(script)
        self._pair = pair
        self._ids = pair.ids
        self._orders = [pair._replace(order=order, gap=gap) for gap, order in itertools.product(_GAPS, _ORDERS)]
        if hold:  # a reservation, say, may rightly expire in that time, so try each order with such a gap, too
            self._orders += [pair._replace(order=order, gap=hold) for order in _ORDERS]
        self._outcomes: dict[Serial, Outcome] = {}
        self._records: dict[Serial, Script] = {}

    def match(self, found: Outcome) -> bool:
        """Return whether one order of the two calls has the outcome ``found``."""
        return any(not self._differences(order, found) for order in self._orders)

    def match_all_but_busy(self, found: Outcome) -> bool:
        """Return whether only answers such as "busy", which the two calls get in no order, are left unexplained."""
        busy = self._busy_in(found)
        # A call that got "busy" may have had no effect, so a run without it explains the other answers, too.
        orders = [*self._orders, *self._orders_without(busy)]
        return any(self._differences(order, found) <= busy for order in orders)

    def lack_an_error(self, found: Outcome, answers: Mapping[Hashable, CallResult]) -> bool:
        """Return whether one of the two calls has raised an undeclared error that neither raises in any order."""
        step_ids = self._busy_in(found) | set(self._ids.values())
        raised = {
            found[step_id]
            for step_id in step_ids & found.keys() & answers.keys()
            if is_undeclared(answers[step_id].error)
        }
        usual = (self._outcome(order).get(step_id) for order in self._orders for step_id in step_ids)
        return bool(raised.difference(answer for answer in usual if isinstance(answer, str)))

    def show_misplaced_items(self, found: Outcome) -> bool:
        """Return whether the stream of the first step skips or repeats a row that it has once in each order."""
        stream = self._pair.first
        partner = self._pair.partner
        items = found.get(stream.id)
        usual = [self._outcome(order).get(stream.id) for order in self._orders]
        if not all(isinstance(answer, list) for answer in (items, *usual)):
            return False
        if all(answer == usual[0] for answer in usual):  # the partner changes no item, but may stop the stream
            return False
        rows = rows_in(items)
        of_orders = [rows_in(answer) for answer in usual]
        has_same_length = all(len(of_order) == len(rows) for of_order in of_orders)
        has_equal_rows = any(of_order.count(row) > 1 for of_order in of_orders for row in of_order)
        if has_same_length and has_equal_rows:  # these are values, as "free" and "taken" are for a row of seats
            return False
        # A new row, such as a total or "try again", may stand for those that are missing. One with a time does not.
        shifted = rows_in(self._outcome(self._orders[0]._replace(is_shifted=True)).get(stream.id))
        unstable = [row for row in of_orders[0] if row not in shifted]
        new = [row for row in rows if not any(row in of_order for of_order in of_orders)]
        if len(new) > len(unstable):
            return False
        common = [row for row in of_orders[0] if all(of_order.count(row) == 1 for of_order in of_orders)]
        # The partner may move the row that it names across the stream's position, or take the one that it returns.
        for value in partner.arguments() | leaves(found.get(partner.id)) | COMMON_VALUES:
            named = [row for row in common if value in leaves(row)]
            if len(named) == 1:
                common.remove(named[0])
        counts = {rows.count(row) for row in common if row not in unstable}
        return 0 in counts or len(counts) > 1  # a follower repeats all rows alike, with each state that it sends

    def _may_be_busy(self, own: Hashable, found: Outcome) -> bool:
        """Return whether the answer of ``own``, which no order gives, may be a refusal or show a call half done.

        A refusal says something new, such as "busy", None or 0. An answer that has only the words of the serial ones
        is torn, or belongs to the other call. So is a negative number, which is rather an overdraft than a refusal.
        """
        is_held = own == self._ids["first"]
        if self._pair.asks_again and not is_held:  # that answer comes after the overlap
            return False
        step = self._pair.first if is_held else self._pair.partner
        other = self._ids["partner" if is_held else "first"]
        outcomes = [self._outcome(order) for order in self._orders]
        usual = shape(*(outcome[own] for outcome in outcomes if own in outcome))
        usual |= shape(*(outcome.get(other) for outcome in outcomes)) - COMMON_VALUES
        words = shape(found[own])
        if not found[own] or not words <= {*usual, "-#"} or step.method == "open":
            return True
        targets = {(call.handler[0], call.key) for call in self._calls if call.step == step.number} - {step.target}
        if len(targets) > 1:  # nothing isolates the calls of several keys
            return True
        # A partner may rightly see the held call half done, unless that breaks what the test asserts for any order.
        return not is_held and not self.pass_test(orders=2)

    def end_alike(self) -> bool:
        """Return whether both orders give the same answers to the steps that follow the partner."""
        reverse, usual = self._orders[:2]
        later = {FAILURE, *(step.id for step in self._steps if step.number > self._pair.partner.number)}
        return later.isdisjoint(self._differences(reverse, self._outcome(usual)))

    def pass_test(self, *, orders: int) -> bool:
        """Return whether the test accepts the program's true answers in each of the first so many ``orders``."""
        unprompted = replace(self._trial, is_prompted=False)
        return not any(self._run_trial(unprompted.in_order(order)).errors for order in self._orders[:orders])

    def _busy_in(self, found: Outcome) -> set[Hashable]:
        """Return those of the two calls whose answers no order gives, and the other such calls of their keys."""
        unexplained = self._unexplained(found)
        busy = {
            step_id for step_id in self._ids.values() if step_id in unexplained and self._may_be_busy(step_id, found)
        }
        first = self._pair.first
        partner = self._pair.partner
        # A step's target is its service and key. That key may store that answer, as a purchase does that is marked
        # "cancelled", so other answers of the key may differ, too. If both calls share the key, tolerating that could
        # hide the damage that the race has done to it.
        if first.target != partner.target:
            busy_keys = {step.target for step in (first, partner) if step.id in busy}
            busy |= unexplained & {step.id for step in self._steps if step.target in busy_keys}
        return busy

    def _unexplained(self, found: Outcome) -> set[Hashable]:
        return set(found).intersection(*(self._differences(order, found) for order in self._orders))

    def _orders_without(self, busy: set[Hashable]) -> list[Serial]:
        """Return the orders that leave out one or both of the two calls, if these are ``busy``."""
        orders = []
        for order in _INCOMPLETE_ORDERS:
            left_out = {step_id for role, step_id in self._ids.items() if role not in order}
            if left_out <= busy:
                orders.append(self._pair._replace(order=order))
        return orders

    def _differences(self, order: Serial, found: Outcome) -> set[Hashable]:
        """Return the calls whose answers differ in ``order``, apart from values such as ids and times."""
        return differences(found, self._outcome(order), lambda: self._outcome(order._replace(is_shifted=True)))

    def _outcome(self, order: Serial) -> Outcome:
        if order not in self._outcomes:
            run = self._run_trial(self._trial.in_order(order))
            self._outcomes[order] = outcome_of(run)
            self._records[order] = run.record
            if run.hang and not order.is_of_work:  # a step that waits for ever here explains no answer
                self._outcomes[order] = dict.fromkeys(self._ids.values(), NO_ANSWER) | self._outcomes[order]
        return self._outcomes[order]
