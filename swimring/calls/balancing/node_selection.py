"""Client-side load balancing: chooses the node for a call without a key, which any member of the service can take.

Calls go round robin: ``rotation`` counts those of one handler, and points at the member that is *due*. But a member
that is slow, failing or in another zone should get fewer calls. So `NodeSelection.begin_attempt` measures each attempt,
and `NodeSelection.order` may put another member first. The rules for that are in `swimring.policies.NodeChoice`. This
file connects them to the clock, the member list and the errors of calls.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from swimring.errors import CallError, DeadlineExceeded, NoSuchHandler
from swimring.identity import NodeId
from swimring.instrument import Instrument, Instruments
from swimring.mux import error_kind, has_timed_out, is_redirection
from swimring.policies import AttemptOutcome, NodeChoice, first_choice, is_for_load
from swimring.swim import Member

_MOST_ROTATIONS: Final = 4_096
"""Handlers whose rotation is kept; then all begin anew. A pattern can match any number of commands."""


class Rotations(dict[tuple[str, str], int]):
    """The rotation of each handler, by service and command.

    With one count for several handlers, a loop over two of them would send each to every second member. Each new
    handler begins one member further, so that handlers which are called together do not all meet at one.
    """

    __slots__ = ("_next_start",)

    def __init__(self, start: int) -> None:
        """The first handler begins at ``start``."""
        self._next_start = start

    def __missing__(self, handler: tuple[str, str]) -> int:
        if len(self) >= _MOST_ROTATIONS:
            self.clear()
        rotation = self[handler] = self._next_start
        self._next_start += 1
        return rotation


class NodeSelection:
    """The load balancer of one caller, or of a node that forwards calls."""

    def __init__(self, *, clock: Callable[[], float], instruments: Instruments, by_cost: bool) -> None:
        """Start without measurements. Unless ``by_cost``, round robin chooses among all members, in any zone."""
        self._clock = clock
        self._instruments = instruments
        self._by_cost = by_cost
        self._choice = NodeChoice()

    def order(
        self, service: str, members: Sequence[Member], *, rotation: int, zone: str, weights: Mapping[str, float] | None
    ) -> tuple[list[Member], str]:
        """Return ``members`` in the order in which a call tries them. They have ``weights`` by name if those differ.

        The text names the member that ``rotation`` points at and the reason, if that member is avoided; else it is
        empty.
        """
        shares = [weights[member.name] for member in members] if weights else None
        if shares:
            due = first_choice(shares, rotation)
        elif members:
            due = rotation % len(members)
        else:
            due = 0
        if len(members) < 2 or not self._by_cost:
            return [*members[due:], *members[:due]], ""
        nodes = [(member.id, member.metadata.zone) for member in members]
        indices, reason = self._choice.order(
            service, nodes, rotation=rotation, zone=zone, now=self._clock(), weights=shares
        )
        ordered = [members[index] for index in indices]
        if reason is None:
            return ordered, ""
        self._instruments.notify(Instrument.node_avoided, service, members[due].name, reason)
        return ordered, f"{members[due].name}: {reason}"

    def begin_attempt(self, service: str, node: NodeId) -> Callable[[BaseException | None, float], None]:
        """Count an attempt at ``node``; return the function that ends it, with its error or None, and its deadline."""
        cost = self._choice.cost_of(service, node)
        began = self._clock()
        cost.begin()

        def end(error: BaseException | None, deadline: float) -> None:
            now = self._clock()
            cost.end("answer" if error is None else _outcome_of(error, deadline, now), took=now - began, now=now)

        return end


def _outcome_of(error: BaseException, deadline: float, now: float) -> AttemptOutcome:
    """Return what ``error`` shows about the node that was called. An error that the program expects is an answer."""
    if not isinstance(error, CallError):  # a time-out arrives as a cancellation
        return "late" if has_timed_out(deadline, now=now) else "cancelled"
    if isinstance(error, DeadlineExceeded):
        return "late"
    if isinstance(error, NoSuchHandler) and not error.maybe_executed:
        return "lacking"
    if is_for_load(error):
        return "refused"
    if is_redirection(error):
        return "leaving"
    match error_kind(error):
        case "declared" | "limited":
            return "answer"
        case kind:
            return kind
