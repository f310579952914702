"""A fault as a value, and the text by which a report and a replay name it.

A fault begins at one point of the program, which has a name:

    crash at pay+3 #1                                   the first time that `pay` waits 3 lines below its decorator
    crash after a commit of orders #2                   when the database has saved a key of that service
    lose at the reply of shop price from quote+4 #1     at a call that `quote` makes to the service "shop"
    overlap at book+2 #1 with call 2                    while `book` waits there, the test's second call is sent

The code calls the test's own calls steps; the text says "call".

`TRAITS` has a row for each kind, and `is_extra` says whether a trial is ordinary or extra.
"""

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
OPEN_STREAM: Final = "at the open stream of "
OPENING: Final = "at the opening of "
CLOCK: Final = "at the clock of "
TURN: Final = "at the turn of "
START: Final = "at the start of "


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
    LEAVE = auto()
    ORPHAN = auto()
    SKEW = auto()
    OVERLAP = auto()
    RETRY = auto()
    RACE = auto()
    OVERTAKE = auto()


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
    EARLY_WRITE = auto()
    """For a race of stored work with a step: that step is sent before the work, or after it."""
    LONGER_GAPS = auto()
    """For a step that is given up: its partner is sent ever later."""
    ALL_OR_NOTHING = auto()
    """For a step that is given up and never repeated: it is not sent at all, or runs to its end."""


class Traits(NamedTuple):
    """One kind of fault. Outside this module and `kinds`, the search mostly reads these, and not the kind."""

    words: str
    """Its name in a report, for a reader who does not know the manual."""
    points: str
    """A pattern for the beginning of the points at which it can begin."""
    effect: Effect
    check: Check = Check.CONTROL_RUNS
    suffix: str = ""
    """A pattern for what may follow the number in its text."""
    always_extra: bool = False
    """Whether all its trials are extra ones. A new kind begins so, and then fails no search that is not strict."""
    harms_one_node: bool = False
    """Whether it damages the resources of one node. Its extra trials then send all steps without a key there."""


_AWAIT: Final = "at (?!the )"
"""Matches "at pay+3". All other points that begin with "at" go on with "the", as "at the call of" does."""
_IN_HANDLER: Final = f"{REPLY}|{_AWAIT}"
_OF_HOST: Final = f"(?!{CALL}|{REPLY}|{STREAM}|{OPEN_STREAM}|{OPENING}|{CLOCK}|{TURN}|{START})(?:at|after|before) "
"""Matches the points at which a whole process can be hit: a line of the user, a commit, or the end of a handler."""
_NUMBER: Final = "[1-9][0-9]{0,8}"
_UNTIL: Final = f"(?: until call (?P<until>{_NUMBER}))?"
_PARTNER: Final = f" with call (?P<partner>{_NUMBER})"

# fmt: off
TRAITS: Final = {
    Kind.CRASH:     Traits("a crash", _OF_HOST, Effect.HOST_FAULT, suffix=_UNTIL),
    Kind.PARTITION: Traits("a partition", _OF_HOST, Effect.HOST_FAULT),
    Kind.PAUSE:     Traits("a pause", _OF_HOST, Effect.HOST_FAULT),
    Kind.FREEZE:    Traits("a freeze", _OF_HOST, Effect.HOST_FAULT),
    Kind.STALL:     Traits("a long pause of the process", _OF_HOST, Effect.MOVES_KEYS, suffix=_UNTIL),
    Kind.DRAIN:     Traits("an orderly restart of the process", _OF_HOST, Effect.MOVES_KEYS),
    Kind.ROLL:      Traits("a rolling restart of all nodes", REPLY, Effect.MOVES_KEYS),
    Kind.BLACKOUT:  Traits("a crash of all nodes", REPLY, Effect.MOVES_KEYS, always_extra=True),
    Kind.REFUSE:    Traits("Unreachable", f"{CALL}|{OPENING}", Effect.RAISES),
    Kind.OUTAGE:    Traits("Unreachable for every attempt", CALL, Effect.RAISES, suffix=_UNTIL),
    Kind.LOSE:      Traits("a lost connection", f"{CALL}|{REPLY}", Effect.RAISES),
    Kind.BREAK:     Traits("StreamLost", f"{STREAM}|{OPEN_STREAM}", Effect.RAISES, suffix=_UNTIL),
    Kind.DELAY:     Traits("a delay", f"{CALL}|{OPENING}|{_IN_HANDLER}", Effect.IS_LATE, suffix=_UNTIL),
    Kind.DEFER:     Traits("late reminders", CALL, Effect.IS_LATE, suffix=_UNTIL),
    Kind.CLOG:      Traits("a late request to another system", _AWAIT, Effect.IS_LATE),
    Kind.MUTE:      Traits("a late reply from another system", _AWAIT, Effect.IS_LATE),
    Kind.CANCEL:    Traits("a caller that gives up and calls again", _IN_HANDLER, Effect.NO_ERROR,
                           always_extra=True, harms_one_node=True),
    Kind.ABANDON:   Traits("a caller that gives up for good", _IN_HANDLER, Effect.NO_ERROR, Check.LONGER_GAPS,
                           suffix=_PARTNER, always_extra=True, harms_one_node=True),
    Kind.LEAVE:     Traits("a caller that leaves and never calls again", _IN_HANDLER, Effect.NO_ERROR,
                           Check.ALL_OR_NOTHING, always_extra=True),
    Kind.ORPHAN:    Traits("a caller that leaves, and then a crash", _IN_HANDLER, Effect.MOVES_KEYS,
                           Check.ALL_OR_NOTHING, always_extra=True),
    Kind.SKEW:      Traits("a wall clock that is a little behind", CLOCK, Effect.NO_ERROR, Check.GREATER_SKEW,
                           always_extra=True),
    Kind.OVERLAP:   Traits("an overlap of two calls", f"{CALL}|{TURN}|{_IN_HANDLER}", Effect.NO_ERROR,
                           Check.SERIAL_ORDERS, suffix=_PARTNER + "(?P<twice> twice)?(?P<slowly> slowly)?",
                           harms_one_node=True),
    Kind.RETRY:     Traits("a lost reply and a late retry", REPLY, Effect.NO_ERROR, Check.SERIAL_ORDERS,
                           suffix=_PARTNER),
    Kind.RACE:      Traits("a write amid stored work", f"{CALL}|{TURN}|{_IN_HANDLER}", Effect.NO_ERROR,
                           Check.EARLY_WRITE, suffix=_PARTNER),
    Kind.OVERTAKE:  Traits("a sent call that is overtaken", CALL, Effect.NO_ERROR, Check.EARLY_WRITE,
                           suffix=_PARTNER, always_extra=True),
}
# fmt: on
assert TRAITS.keys() == set(Kind)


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
    """The number of the step that is sent while a race holds another or its work, or after that one is abandoned."""
    is_slow: bool = False
    """For an overlap, whether it lasts until work in the background, such as a poller, has run."""
    as_extra: bool = False
    """Whether its trial is an extra one, whatever its kind and point. Its text then ends with "closely"."""
    asks_again: bool = False
    """For an overlap, whether the test also sends the partner in its own place, and gets only that later answer."""

    def __str__(self) -> str:
        text = f"{self.kind} {self.point} #{self.number}"
        if self.until:
            text += f" until call {self.until}"
        if self.partner:
            text += f" with call {self.partner}"
        if self.asks_again:
            text += " twice"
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
    def is_race(self) -> bool:
        """Whether it only sends its partner early, and so breaks nothing that an error could report."""
        return self.traits.check in {Check.SERIAL_ORDERS, Check.EARLY_WRITE}

    @property
    def words(self) -> str:
        """Its kind, for a reader who does not know the manual."""
        return self.traits.words

    @classmethod
    def read(cls, text: str) -> PointFault:
        """Parse the result of `__str__`.

        Raises:
            ConfigError: the text has another form, or its kind does not fit its point.
        """
        for kind, traits in TRAITS.items():
            pattern = f"{kind} ((?:{traits.points}).+) #({_NUMBER}){traits.suffix}(?P<closely> closely)?"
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
                asks_again=bool(suffixes.get("twice")),
            )
        raise ConfigError("--swimring-fault", text, "a fault from a report, such as 'crash at order+3 #1'")


Faults: TypeAlias = tuple[PointFault, ...]
"""The faults of one trial, in the order in which they begin. Only host faults come in pairs."""


def is_extra(faults: Faults) -> bool:
    """Return whether the trial of ``faults`` is an extra one. Otherwise it is ordinary. Nothing else decides that.

    Before a commit and at the opening of a stream, every kind is extra. `PointFault.as_extra` is set for the second
    look at an undecided trial, for an overlap whose steps are to meet on one node, and for a retry that a call of
    another handler overtakes.
    """
    return any(
        fault.traits.always_extra or fault.point.startswith((SAVE, OPENING)) or fault.as_extra for fault in faults
    )
