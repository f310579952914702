"""A fault as a value, and the text by which a report and a replay name it.

A fault begins at one point of the program, which has a name:

    crash at pay+3 #1                                   the first time that `pay` waits 3 lines below its decorator
    crash after a commit of orders #2                   when the database has saved a key of that service
    lose at the reply of shop price from quote+4 #1     at a call that `quote` makes to the service "shop"
    overlap at book+2 #1 with call 2                    while `book` waits there, the test's second call is sent

The code calls the test's own calls steps; the text says "call".

`TRAITS` has a row for each kind, and `is_extra` says whether a trial is ordinary or extra. `_SYNTAX`, at the end, has a
few words on what each kind does.
"""

from __future__ import annotations

import re
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple, TypeAlias

from swimring.errors import ConfigError
from swimring.testing.world.runtime.fault_points import SAVE

# The beginnings of the names of points. The other points are a line of the user ("at pay+3", "after pay+3"), a commit
# ("before a commit of orders", which `SAVE` begins, or "after ...") and a handler's end ("at the answer of shop pay").
CALL: Final = "at the call of "
REPLY: Final = "at the reply of "
STREAM: Final = "at the stream of "
OPENING: Final = "at the opening of "
CLOCK: Final = "at the clock of "
TURN: Final = "at the turn of "


class Kind(StrEnum):
    """The first word of the text of a fault."""

    CRASH = auto()
    PARTITION = auto()
    PAUSE = auto()
    FREEZE = auto()
    STALL = auto()
    DRAIN = auto()
    ROLL = auto()
    BLACKOUT = auto()
    REFUSE = auto()
    OUTAGE = auto()
    LOSE = auto()
    BREAK = auto()
    DELAY = auto()
    DEFER = auto()
    CLOG = auto()
    MUTE = auto()
    CANCEL = auto()
    ABANDON = auto()
    SKEW = auto()
    OVERLAP = auto()


class Effect(Enum):
    """What the program notices of a fault. After any but a host fault, the test is held until it has recovered."""

    HOST_FAULT = auto()
    """One host fails suddenly, and the test goes on calling."""
    MOVES_KEYS = auto()
    """Nodes lose their keys, which can end calls and streams."""
    RAISES = auto()
    """One call or stream raises. The program may answer that with a fallback."""
    IS_LATE = auto()
    """One call or ``await`` is late. The program may answer that with a fallback, too."""
    NO_ERROR = auto()
    """Only the test's calls or the clock behave otherwise, so there is nothing to fall back from."""


class Check(Enum):
    """The further runs by which `judge` makes sure that a failure comes from the fault."""

    CONTROL_RUNS = auto()
    GREATER_SKEW = auto()
    """Control runs, and then one with the clock further behind."""
    SERIAL_ORDERS = auto()
    """For a race of two steps: both are sent one after the other."""
    LONGER_GAPS = auto()
    """For a step that is given up: its partner is sent ever later."""


class Traits(NamedTuple):
    """How the search treats a kind of fault. Outside this module and `kinds`, it mostly reads these, not the kind."""

    effect: Effect
    check: Check
    always_extra: bool
    """Whether all its trials are extra ones. A new kind begins so, and then fails no search that is not strict."""
    harms_one_node: bool
    """Whether it damages the resources of one node. Its extra trials then send all steps without a key there."""


# fmt: off
TRAITS: Final = {
    Kind.CRASH:     Traits(Effect.HOST_FAULT, Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.PARTITION: Traits(Effect.HOST_FAULT, Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.PAUSE:     Traits(Effect.HOST_FAULT, Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.FREEZE:    Traits(Effect.HOST_FAULT, Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.STALL:     Traits(Effect.MOVES_KEYS, Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.DRAIN:     Traits(Effect.MOVES_KEYS, Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.ROLL:      Traits(Effect.MOVES_KEYS, Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.BLACKOUT:  Traits(Effect.MOVES_KEYS, Check.CONTROL_RUNS,  always_extra=True,  harms_one_node=False),
    Kind.REFUSE:    Traits(Effect.RAISES,     Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.OUTAGE:    Traits(Effect.RAISES,     Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.LOSE:      Traits(Effect.RAISES,     Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.BREAK:     Traits(Effect.RAISES,     Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.DELAY:     Traits(Effect.IS_LATE,    Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.DEFER:     Traits(Effect.IS_LATE,    Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.CLOG:      Traits(Effect.IS_LATE,    Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.MUTE:      Traits(Effect.IS_LATE,    Check.CONTROL_RUNS,  always_extra=False, harms_one_node=False),
    Kind.CANCEL:    Traits(Effect.NO_ERROR,   Check.CONTROL_RUNS,  always_extra=True,  harms_one_node=True),
    Kind.ABANDON:   Traits(Effect.NO_ERROR,   Check.LONGER_GAPS,   always_extra=True,  harms_one_node=True),
    Kind.SKEW:      Traits(Effect.NO_ERROR,   Check.GREATER_SKEW,  always_extra=True,  harms_one_node=False),
    Kind.OVERLAP:   Traits(Effect.NO_ERROR,   Check.SERIAL_ORDERS, always_extra=False, harms_one_node=True),
}
# fmt: on


def _kinds_with(*effects: Effect) -> tuple[Kind, ...]:
    return tuple(kind for kind in Kind if TRAITS[kind].effect in effects)


HOST_FAULTS: Final = _kinds_with(Effect.HOST_FAULT)
FAILED_OR_LATE: Final = _kinds_with(Effect.RAISES, Effect.IS_LATE)


class PointFault(NamedTuple):
    """A fault that begins when ``point`` is passed for the ``number``-th time."""

    kind: Kind
    point: str
    number: int
    until: int = 0
    """The number of a later step that is to overtake the work which the fault holds back; 0 for none."""
    partner: int = 0
    """The number of the step that is sent while an overlap holds another, or after that one is abandoned."""
    is_slow: bool = False
    """For an overlap, whether it lasts until work in the background, such as a poller, has run."""
    as_extra: bool = False
    """Whether its trial is an extra one, whatever its kind and point. Its text then ends with "closely"."""

    def __str__(self) -> str:
        text = f"{self.kind} {self.point} #{self.number}"
        if self.until:
            text += f" until call {self.until}"
        if self.partner:
            text += f" with call {self.partner}"
        if self.is_slow:
            text += " slowly"
        if self.as_extra:
            text += " closely"
        return text

    @property
    def traits(self) -> Traits:
        """The row of its kind."""
        return TRAITS[self.kind]

    @property
    def is_host_fault(self) -> bool:
        """Whether it is one of the `HOST_FAULTS`, and the test goes on calling. With `until`, the test is held."""
        return self.kind in HOST_FAULTS and not self.until

    @property
    def words(self) -> str:
        """Its kind, for a reader who does not know the manual."""
        return _SYNTAX[self.kind].words

    @classmethod
    def read(cls, text: str) -> PointFault:
        """Parse the result of `__str__`.

        Raises:
            ConfigError: the text has another form, or its kind does not fit its point.
        """
        for kind, syntax in _SYNTAX.items():
            pattern = f"{kind} ((?:{syntax.points}).+) #({_NUMBER}){syntax.suffix}(?P<closely> closely)?"
            found = re.fullmatch(pattern, text)
            if found is None:
                continue
            suffixes = found.groupdict()
            return cls(
                kind,
                point=found[1],
                number=int(found[2]),
                until=int(suffixes.get("until") or 0),
                partner=int(suffixes.get("partner") or 0),
                is_slow=bool(suffixes.get("slowly")),
                as_extra=bool(suffixes["closely"]),
            )
        raise ConfigError("--swimring-fault", text, "a fault from a report, such as 'crash at order+3 #1'")


Faults: TypeAlias = tuple[PointFault, ...]
"""The faults of one trial, in the order in which they begin. Only host faults come in pairs."""


def is_extra(faults: Faults) -> bool:
    """Return whether the trial of ``faults`` is an extra one. Otherwise it is ordinary. Nothing else decides that.

    Before a commit and at the opening of a stream, every kind is extra. `PointFault.as_extra` is set for the second
    look at an undecided trial, and for an overlap whose steps are to meet on one node.
    """
    return any(
        fault.traits.always_extra or fault.point.startswith((SAVE, OPENING)) or fault.as_extra for fault in faults
    )


class _Syntax(NamedTuple):
    words: str
    points: str
    """A pattern for the beginning of the points at which the fault can begin."""
    suffix: str = ""
    """A pattern for what may follow the number."""


_NUMBER: Final = "[1-9][0-9]{0,8}"
_AWAIT: Final = "at (?!the )"
"""Matches "at pay+3". All other points that begin with "at" go on with "the", as "at the call of" does."""
_OF_HOST: Final = f"(?!{CALL}|{REPLY}|{STREAM}|{OPENING}|{CLOCK}|{TURN})(?:at|after|before) "
"""Matches the points at which a whole process can be hit: a line of the user, a commit, or the end of a handler."""
_UNTIL: Final = f"(?: until call (?P<until>{_NUMBER}))?"
_PARTNER: Final = f" with call (?P<partner>{_NUMBER})"
_SLOWLY: Final = "(?P<slowly> slowly)?"
_SYNTAX: Final = {
    **{kind: _Syntax(f"a {kind}", _OF_HOST) for kind in HOST_FAULTS},
    Kind.CRASH: _Syntax("a crash", _OF_HOST, _UNTIL),
    Kind.STALL: _Syntax("a long pause of the process", _OF_HOST, _UNTIL),
    Kind.DRAIN: _Syntax("an orderly restart of the process", _OF_HOST),
    Kind.ROLL: _Syntax("a rolling restart of all nodes", REPLY),
    Kind.BLACKOUT: _Syntax("a crash of all nodes", REPLY),
    Kind.REFUSE: _Syntax("Unreachable", f"{CALL}|{OPENING}"),
    Kind.OUTAGE: _Syntax("Unreachable for every attempt", CALL, _UNTIL),
    Kind.LOSE: _Syntax("a lost connection", f"{CALL}|{REPLY}"),
    Kind.BREAK: _Syntax("StreamLost after the first item", STREAM),
    Kind.DELAY: _Syntax("a delay", f"{CALL}|{OPENING}|{REPLY}|{_AWAIT}", _UNTIL),
    Kind.DEFER: _Syntax("late reminders", CALL, _UNTIL),
    Kind.CLOG: _Syntax("a late request to another system", _AWAIT),
    Kind.MUTE: _Syntax("a late reply from another system", _AWAIT),
    Kind.CANCEL: _Syntax("a caller that gives up and calls again", f"{REPLY}|{_AWAIT}"),
    Kind.ABANDON: _Syntax("a caller that gives up for good", f"{REPLY}|{_AWAIT}", _PARTNER),
    Kind.SKEW: _Syntax("a wall clock that is a little behind", CLOCK),
    Kind.OVERLAP: _Syntax("an overlap of two calls", f"{CALL}|{REPLY}|{TURN}|{_AWAIT}", _PARTNER + _SLOWLY),
}
assert _SYNTAX.keys() == set(Kind)
