"""The kinds of *stored work*, and the one table that says what each kind means.

    await own.remind("charge", after=30 * DAY)      a timer
    await shipping.start(own, order.id)             a start
    letters.of(request).append(letter)              a consumer, and with ``keep=`` a retention
    await own.send(credit, "bob", 100)              a sent call, or a stub; with ``forget_after`` an expiry timer

A key stores all of these in one list, as *entries* of the class `StoredReminder`. So one commit stores work with the
state, and one scan finds all that is due. The stored form has no field for the kind: `kind_of` derives it from the
entry's name, the prefix of its id, the tag of its data, and the names that the running program declares.

Invariant: **outside this file and the folders** ``ownership/reminders``, ``ownership/queues`` **and**
``ownership/sent_calls``, **code asks for a column of the table, and never for a kind.** A test in
``tests/house/test_work_kinds.py`` holds that. A deletion, for example, keeps the entries with ``outlasts_deletion``.

To add a kind, give it a row, and let `kind_of` recognise it. A node of the previous release takes an unknown name for a
timer without a handler: it keeps the entry, never runs it, and drops it when the key is deleted.
"""

from enum import Enum, auto
from typing import Final

from swimring._internal.value_class import replace, value_class
from swimring.codec import encode
from swimring.errors import ConfigError

from .reminders import Reminders, StoredReminder

# ------------------------------------------------------------------------ what is stored: none of these may ever change

SEND: Final = "swimring.send"
"""The name of sent calls and stubs."""
STUB_PREFIX: Final = "+"
"""The beginning of the id of a stub."""
EXPIRY: Final = "swimring.expiry"
"""The name of the expiry timer."""
KEEP: Final = "swimring.keep"
"""The name of retentions. The id of each is the name of its records."""
MARK_NAME: Final = "swimring.records"
"""The name of the mark."""
CONSUMER_TAG: Final = "swimring.consumer"
"""The first item in the data of a consumer, whose name is that of its records."""
_ENCODED_TAG: Final = encode(CONSUMER_TAG)

# ------------------------------------------------------------------------------------------------------------ the table


class Family(Enum):
    """The folder of ``ownership`` that plans and runs an entry."""

    REMINDERS = auto()
    QUEUES = auto()
    SENT_CALLS = auto()


class Place(Enum):
    """Which of the bounded places in a key's list an entry takes: see `capacity.py`."""

    ORDINARY = auto()
    """One of `MAX_REMINDERS`."""
    ORDINARY_OR_RESERVE = auto()
    """The same, or one of the reserve if a handler that receives a sent call has added it."""
    OF_RECORDS = auto()
    """One that is kept free for each declared consumer and ``keep=``."""
    SPARE = auto()
    """One that is always free, since the entry is added without a handler that could be refused."""


@value_class
class WorkKind:
    """A row of the table. Its fields are the columns, and their defaults are the values of a timer."""

    title: str
    """The word under which ``swimring state due`` counts it; empty if it is no work of the program."""
    family: Family | None
    """None if it never runs."""
    has_handler: bool = True
    """Whether it runs a handler in its key. If not, a program cannot give its name to a reminder."""
    has_lane: bool = False
    """Whether it runs beside the key's other entries. The others that have a handler run one at a time."""
    outlasts_deletion: bool = False
    """Whether it stays when its key is deleted. It then needs no state, is never parked, and is *staged*: it joins the
    next write, where any other entry makes a commit of its own."""
    needs_records: bool = False
    """Whether it stands for records of its key, which end with the key."""
    delays_expiry: bool = True
    """Whether the state outlives ``forget_after`` while it waits. The stored copy does so for any entry that runs."""
    is_idempotent: bool = False
    """Whether it may run a second time without harm, as after the import of an old export."""
    place: Place = Place.ORDINARY
    refuses_drop: str = ""
    """Why an operator may not drop it, as words behind its name; empty if that is allowed."""


TIMER: Final = WorkKind(title="reminder", family=Family.REMINDERS)
"""A reminder of the program. With a ``line`` it is a *message*, which waits for the earlier ones of its name."""

START: Final = WorkKind(title="requested run", family=Family.REMINDERS, outlasts_deletion=True)
"""The request for a workflow run. Only the running program shows that a name is one."""

CONSUMER: Final = WorkKind(
    title="record",
    family=Family.QUEUES,
    has_lane=True,
    needs_records=True,
    place=Place.OF_RECORDS,
    refuses_drop="is a consumer: drop one record, with --record ID",
)
"""The records of one name that wait for their consumer. Its data is a `Progress`."""

RETENTION: Final = WorkKind(
    title="reminder",
    family=Family.QUEUES,
    needs_records=True,
    is_idempotent=True,
    place=Place.OF_RECORDS,
    refuses_drop="removes expired records, which would stay without it",
)
"""The next removal of the records of one name whose ``keep=`` has passed."""

SENT_CALL: Final = WorkKind(
    title="sent call",
    family=Family.SENT_CALLS,
    has_handler=False,
    outlasts_deletion=True,
    delays_expiry=False,
    place=Place.ORDINARY_OR_RESERVE,
)
"""A call of ``own.send``. If its arguments are in a record, a stub follows it."""

STUB: Final = replace(SENT_CALL, needs_records=True, delays_expiry=True)
"""The sent calls to one key for which the list has no room, and which wait in records."""

EXPIRY_TIMER: Final = WorkKind(
    title="", family=Family.SENT_CALLS, has_handler=False, delays_expiry=False, place=Place.SPARE
)
"""Deletes a key on time although the commits of its sent calls renew its copy. Its ``began`` is the key's last use."""

MARK: Final = WorkKind(
    title="", family=None, has_handler=False, needs_records=True, delays_expiry=False, place=Place.SPARE
)
"""No work: the note of which records belong to the state. `marks.py` takes it out of each list that is read."""

# --------------------------------------------------------------------------------------------------- finding the row

_BUILT_IN: Final = {SEND: SENT_CALL, EXPIRY: EXPIRY_TIMER, KEEP: RETENTION, MARK_NAME: MARK}


class KindsByName(dict[str, WorkKind]):
    """What a name stands for in one ``own_keys``: ``kinds[name]`` is the kind of a new entry with that name."""

    __slots__ = ()

    def __init__(self) -> None:
        super().__init__(_BUILT_IN)

    def __missing__(self, _name: str) -> WorkKind:
        return TIMER

    def add_start(self, name: str) -> None:
        """Declare that the entries ``name`` start workflow runs."""
        self[name] = START

    def add_consumer(self, name: str) -> None:
        """Declare that the records ``name`` have a consumer."""
        self[name] = CONSUMER


WITHOUT_PROGRAM: Final = KindsByName()
"""For code that does not have the key's declaration, as on a replica. It takes a start for a timer."""


def kind_of(entry: StoredReminder, kinds: KindsByName = WITHOUT_PROGRAM) -> WorkKind:
    """Return the kind of a stored entry. A consumer stays one although a deploy has removed it from ``kinds``."""
    kind = kinds[entry.name]
    if kind is SENT_CALL and is_stub(entry):
        return STUB
    if kind is TIMER and has_lane(entry):
        return CONSUMER
    return kind


def is_stub(entry: StoredReminder) -> bool:
    """Return whether an entry is a `STUB`."""
    return entry.name == SEND and entry.id.startswith(STUB_PREFIX)


def has_lane(entry: StoredReminder) -> bool:
    """Return that column without the row, since each commit asks for it. It is True for the data of a consumer."""
    return entry.data.startswith(_ENCODED_TAG, 1)


# ---------------------------------------------------------------------------------------------- queries of a whole list

OF_OUTBOX: Final = tuple(name for name, kind in _BUILT_IN.items() if kind.family is Family.SENT_CALLS)
"""The names of the family of sent calls."""


def of_outbox(entries: Reminders) -> Reminders:
    """Return the entries of the family of sent calls."""
    return tuple([entry for entry in entries if entry.name in OF_OUTBOX])


def for_handlers(entries: Reminders) -> Reminders:
    """Return the entries with ``has_handler``."""
    return tuple([entry for entry in entries if entry.name not in OF_OUTBOX])


def without_lanes(entries: Reminders) -> Reminders:
    """Return the entries without ``has_lane``."""
    return tuple([entry for entry in entries if not (entry.data and has_lane(entry))])


def find_expiry_timer(entries: Reminders) -> StoredReminder | None:
    """Return the entry that has the key's last use, if there is one."""
    for entry in entries:
        if entry.name == EXPIRY:
            return entry
    return None


def find_mark(stored: Reminders) -> StoredReminder | None:
    """Return the mark in the list of a row, if it has one."""
    for entry in stored:
        if entry.is_parked and entry.name == MARK_NAME:
            return entry
    return None


def with_staged(entries: Reminders, staged: Reminders) -> Reminders:
    """Return ``entries`` with the ``staged`` ones at their end. A stub takes the place of its earlier form."""
    stubs = {new.id: new for new in staged if is_stub(new)}
    if not stubs:
        return entries + staged
    renewed = [stubs.pop(old.id, old) if old.name == SEND else old for old in entries]
    return (*renewed, *(new for new in staged if new.id in stubs or not is_stub(new)))


def check_not_reserved(name: str) -> None:
    """Raise `ConfigError` unless a program may give a reminder this name."""
    if not WITHOUT_PROGRAM[name].has_handler:
        raise ConfigError("reminder", name, "this name is reserved; choose another one")
