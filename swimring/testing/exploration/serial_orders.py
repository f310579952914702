"""Compare an overlap of two calls with the same calls made one after the other.

A plain test expects the order in which it is written, so it can fail in an overlap that is sound:

    ada and bob ask for the last seat   ->   bob gets it     sound: that is the order bob, ada
                                        ->   bob is "busy"   undecided: the rest is as if bob had not called
                                        ->   both get it     a bug: no order gives that

The standard name is linearizability. The program itself serves as its sequential model, as in Line-Up.
"""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import TYPE_CHECKING, Final, TypeAlias

from .answers import COMMON_VALUES, leaves, plain, unordered
from .reports import failing_line
from .scripted_calls import COPY

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

    from .run_state import Serial, Trial
    from .trials import TrialRun

Outcome: TypeAlias = "dict[Hashable, object]"
"""The true answer of each call of a prompted run, and the assertion that has failed in it."""

_ORDERS: Final = ("partner", "first"), ("first", "partner")
_GAPS: Final = 0.0, 1.0
"""Seconds. In the longer gap, the work that the earlier call has left to the background gets done."""


def outcome_of(run: TrialRun) -> Outcome:
    """Return the outcome of a prompted ``run``. An assertion that still fails in it has looked into a fake."""
    answers = {} if run.ended is None else run.steps.answers
    failure = [failing_line(run.errors[0]), *run.compared] if run.errors and not run.fails_by_order else None
    return {"failure": failure, **{call: plain(answer) for call, answer in answers.items()}}


class SerialOrders:
    """The runs without an overlap for one pair of calls. Each is made when it is first needed."""

    def __init__(self, run: Callable[[Trial], TrialRun], trial: Trial, calls: Serial) -> None:
        """Let these runs wait as long after ``calls`` as ``trial`` does."""
        assert trial.script is not None
        self._steps = trial.script.steps.values()
        self._run = run
        self._trial = replace(trial, faults=(), is_prompted=True)
        self._calls = calls
        self._orders = [calls._replace(order=order, gap=gap) for gap, order in itertools.product(_GAPS, _ORDERS)]
        self._outcomes: dict[Serial, Outcome] = {}

    def give(self, found: Outcome) -> bool:
        """Return whether one order of the two calls has the outcome ``found``."""
        return any(not self._differences(order, found) for order in self._orders)

    def give_the_rest(self, found: Outcome) -> bool:
        """Return whether only answers such as "busy", which the two calls get in no order, are left unexplained."""
        first, partner, *_ = self._calls
        roles = {"first": first.id, "partner": COPY if partner is first else partner.id}
        unexplained = set(found).intersection(*(self._differences(order, found) for order in self._orders))
        novel = unexplained & {*roles.values()}
        if first.target != partner.target:  # the own key of a refused call may record that, as a cancelled order does
            refused = {step.target for step in (first, partner) if step.id in novel}
            novel |= unexplained & {step.id for step in self._steps if step.target in refused}
        without = [
            self._calls._replace(order=order)
            for order in (("first",), ("partner",), ())
            if all(role in order or call in novel for role, call in roles.items())
        ]
        return any(self._differences(order, found) <= novel for order in (*self._orders, *without))

    def are_mixed_in(self, found: Outcome) -> bool:
        """Return whether one call has got a value that, in either order, only the other gets. That is no refusal."""
        first, partner, *_ = self._calls
        calls = first.id, COPY if partner is first else partner.id
        usual = {call: leaves(*(self._outcome(order).get(call) for order in self._orders)) for call in calls}
        return any(
            leaves(found.get(call)) & (usual[other] - usual[call] - COMMON_VALUES)
            for call, other in itertools.permutations(calls)
        )

    def _differences(self, order: Serial, found: Outcome) -> set[Hashable]:
        """Return the calls whose answers differ in ``order``, apart from values such as ids and times."""
        usual = self._outcome(order)
        different = {call for call in found.keys() & usual.keys() if unordered(found[call]) != unordered(usual[call])}
        if not different:
            return different
        shifted = self._outcome(order._replace(is_shifted=True))
        stable = leaves(*usual.values()) & leaves(*shifted.values())

        def blurred(answer: object) -> object:
            return unordered(answer, lambda leaf: leaf if leaf in stable else "")

        # An answer whose very form changes with the shift says nothing.
        return {
            call for call in different if blurred(found[call]) != blurred(usual[call]) == blurred(shifted.get(call))
        }

    def _outcome(self, order: Serial) -> Outcome:
        if order not in self._outcomes:
            self._outcomes[order] = outcome_of(self._run(replace(self._trial, serial=order)))
        return self._outcomes[order]
