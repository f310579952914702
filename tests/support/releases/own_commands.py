"""A contract, written by `swimring contract write`."""

import collections.abc
import typing

import swimring


class MemberRow(typing.TypedDict):
    """A member in plain words. ``lag`` is the delay of its timers in seconds."""

    name: str
    address: str
    status: str
    generation: int
    incarnation: int
    services: list[str]
    withdrawn: typing.NotRequired[list[str]]
    weight: int
    takes: str
    zone: str
    lag: typing.NotRequired[float | None]


class NodeInfo(typing.TypedDict):
    """The names of a node, and its counts of calls."""

    name: str
    cluster: str
    counters: dict[str, int]


class KeysLeft(typing.TypedDict):
    """The progress of a hand-off."""

    total: int
    left: int
    unsaved: typing.NotRequired[int]


class CallRow(typing.TypedDict):
    """A call that runs or waits. ``since`` is its age in seconds, and ``where`` ends with its innermost line."""

    ns: str
    cmd: str
    key: str | bytes | None
    peer: str
    since: float
    left: float | None
    where: list[str]
    children: list[dict[str, typing.Any]]


class ParkedRow(typing.TypedDict):
    """A parked reminder. ``next_in`` is the seconds until its next attempt; None if it waits for an operator."""

    service: str
    key: bytes
    name: str
    id: str
    next_in: float | None


class NodeReport(typing.TypedDict):
    """The state of a node. It has the parts from ``running`` on only if the caller asks for them, and may see them."""

    name: typing.NotRequired[str]
    version: typing.NotRequired[str]
    wall: typing.NotRequired[int]
    lag: typing.NotRequired[float]
    health: typing.NotRequired[int]
    owned: typing.NotRequired[dict[str, float]]
    ring_version: typing.NotRequired[int]
    connections: typing.NotRequired[int]
    streams: typing.NotRequired[int]
    blocked: typing.NotRequired[int]
    calling: typing.NotRequired[int]
    handling: typing.NotRequired[int]
    handlers_in_flight: typing.NotRequired[int]
    reminders_paused: typing.NotRequired[bool]
    expected_members: typing.NotRequired[int]
    certificate_end: typing.NotRequired[float | None]
    hand_off: typing.NotRequired[KeysLeft]
    gauges: typing.NotRequired[dict[str, dict[str, int | float]]]
    suspicions: typing.NotRequired[list[dict[str, typing.Any]]]
    datagram_budget: typing.NotRequired[int]
    access: typing.NotRequired[dict[str, bool]]
    running: typing.NotRequired[list[CallRow]]
    parked_reminders: typing.NotRequired[list[ParkedRow]]
    task_tree: typing.NotRequired[list[str]]
    ownership: typing.NotRequired[dict[str, typing.Any] | None]
    replicas: typing.NotRequired[int | None]
    schema: typing.NotRequired[str | None]
    traffic: typing.NotRequired[list[dict[str, typing.Any]]]
    load: typing.NotRequired[list[dict[str, typing.Any]]]
    library_fallbacks: typing.NotRequired[list[str]]
    relays: typing.NotRequired[dict[str, str]]


class MergedSettings(typing.TypedDict):
    """The settings for all nodes, and the checksum of those that the node ``had`` before."""

    table: dict[str, typing.Any]
    had: str


class KeyPage(typing.NamedTuple):
    """Some keys of a listing. As in each kind of page, ``after`` asks for the next one, and is None in the last."""

    keys: list[bytes]
    after: bytes | None
    may_repeat: bool = False
    warning: str | None = None


class TopKeys(typing.NamedTuple):
    """The busiest and the largest keys of one service on one node."""

    busiest: list[tuple[float, bytes]] | None
    largest: list[tuple[int, bytes]]
    is_durable: bool


class SearchPlan(typing.NamedTuple):
    """A range of the index ``name``."""

    name: str
    first: bytes
    end: bytes


class FoundKey(typing.NamedTuple):
    """A key with its encoded state, which is empty if it was not asked for or cannot be read."""

    key: bytes
    state: bytes


class FoundPage(typing.NamedTuple):
    """Some keys of a range of an index."""

    items: list[FoundKey]
    after: bytes | None


class StoredKey(typing.NamedTuple):
    """The last checkpoint of a key. ``warning`` says why it may be out of date."""

    state: bytes
    reminders: list[list[typing.Any]]
    mark: list[typing.Any]
    answers: bytes
    warning: str | None = None


class Staged(typing.NamedTuple):
    """The records and receipts that an import has staged for a key: see `RecordTransfer`."""

    life: bytes
    records: int
    last_ids: dict[str, int] | None
    answers: bytes | None


class DueGroup(typing.NamedTuple):
    """The due work of one kind and name. ``oldest`` and ``newest`` are the seconds since it has been due."""

    kind: str
    name: str
    due: int
    begun: int
    oldest: float
    newest: float
    key: bytes


class DuePage(typing.NamedTuple):
    """A part of the due work of a service. ``after`` asks for the next page of rows, if there is one."""

    groups: list[DueGroup]
    after: bytes | None
    is_paused: bool
    warning: str | None = None


class Restarted(typing.NamedTuple):
    """How many reminders a restart has revived, dropped and left parked."""

    revived: int
    dropped: int
    parked: int


class StoredRecord(typing.NamedTuple):
    """One record of a key, with its encoded value."""

    name: str
    id: int | str
    value: bytes


class StoredReceipt(typing.NamedTuple):
    """The answer of one call, and its ``end`` in seconds since 1970."""

    call: bytes
    answer: bytes
    end: float


api = swimring.Service("swimring", contract=True)


@api.on("follow", idempotent=True)
async def follow(
    request: swimring.Request,
    *,
    changes: bool = True,
    lost: str = "",
) -> collections.abc.AsyncIterator[dict[str, typing.Any]]:
    """Yield all members, and then each change."""
    raise NotImplementedError
    yield


@api.on("members", idempotent=True)
async def members(request: swimring.Request) -> list[MemberRow]:
    """Return every known member."""
    raise NotImplementedError


@api.on("info", idempotent=True)
async def info(request: swimring.Request) -> NodeInfo:
    """Return the name, the cluster and the counters of the node."""
    raise NotImplementedError


@api.on("statistics", idempotent=True)
async def statistics(
    request: swimring.Request,
    *,
    about: list[str] | None = None,
    of: dict[str, typing.Any] | None = None,
) -> NodeReport:
    """Return the state of the node; ``about`` names optional parts, and ``of`` has details for them."""
    raise NotImplementedError


@api.on("tunnel")
async def tunnel(request: swimring.Request, name: str, generation: int) -> None:
    """Connect the stream ``bytes`` to the port of a third member."""
    raise NotImplementedError


@api.on("brought", idempotent=True)
async def brought(request: swimring.Request) -> None:
    """Wait until the node has offered all copies that are due elsewhere."""
    raise NotImplementedError


@api.on("keys", idempotent=True)
async def keys(request: swimring.Request) -> list[str]:
    """Return the ids of the keys of the secret, the primary one first. So do the next three commands."""
    raise NotImplementedError


@api.on({"cmd": "add key"}, idempotent=True)
async def add_key(request: swimring.Request, sealed: bytes) -> list[str]:
    """Add a key, which is encrypted with one that the node has."""
    raise NotImplementedError


@api.on({"cmd": "use key"}, idempotent=True)
async def use_key(request: swimring.Request, identity: str) -> list[str]:
    """Make a key the primary one."""
    raise NotImplementedError


@api.on({"cmd": "remove key"}, idempotent=True)
async def remove_key(request: swimring.Request, identity: str) -> list[str]:
    """Remove a key."""
    raise NotImplementedError


@api.on("cordon", idempotent=True)
async def cordon(request: swimring.Request) -> MemberRow:
    """Own no keys until ``uncordon``."""
    raise NotImplementedError


@api.on("uncordon", idempotent=True)
async def uncordon(request: swimring.Request) -> MemberRow:
    """Own keys again."""
    raise NotImplementedError


@api.on("drain", idempotent=True)
async def drain(request: swimring.Request) -> collections.abc.AsyncIterator[KeysLeft]:
    """Hand off all keys, and leave."""
    raise NotImplementedError
    yield


@api.on("evict", idempotent=True)
async def evict(request: swimring.Request, name: str) -> MemberRow:
    """Declare another member dead; return it as it was."""
    raise NotImplementedError


@api.on("settings", idempotent=True)
async def settings(
    request: swimring.Request,
    table: dict[str, typing.Any],
) -> MergedSettings:
    """Merge the caller's settings for all nodes. An empty ``table`` only reads."""
    raise NotImplementedError


@api.on({"cmd": "set for all"}, idempotent=True)
async def set_for_all(
    request: swimring.Request,
    name: str,
    value: typing.Any = None,
    lasts: float | None = None,
) -> None:
    """Change a setting for all nodes, or unset it without a ``value``."""
    raise NotImplementedError


@api.on("collect_keys", idempotent=True)
async def collect_keys(
    request: swimring.Request,
    service: str,
    after: bytes,
    prefix: bytes,
    *,
    may_lag: bool = False,
    with_starts: bool = False,
) -> KeyPage:
    """Return the next keys of a service."""
    raise NotImplementedError


@api.on("top_keys", idempotent=True)
async def top_keys(request: swimring.Request, service: str) -> TopKeys:
    """Return the busiest and the largest keys of a service on this node."""
    raise NotImplementedError


@api.on("plan_search", idempotent=True)
async def plan_search(
    request: swimring.Request,
    service: str,
    *,
    where: dict[str, str],
    order: str,
    start: str | None,
    stop: str | None,
) -> SearchPlan:
    """Return the range for a search whose values are texts."""
    raise NotImplementedError


@api.on("find_states", idempotent=True)
async def find_states(
    request: swimring.Request,
    service: str,
    index: str,
    *,
    first: bytes,
    end: bytes,
    limit: int,
    reverse: bool,
) -> FoundPage:
    """Return the keys and states in a range of an index."""
    raise NotImplementedError


@api.on("find_keys", idempotent=True)
async def find_keys(
    request: swimring.Request,
    service: str,
    index: str,
    *,
    first: bytes,
    end: bytes,
    limit: int,
    reverse: bool,
) -> FoundPage:
    """Return the keys in a range of an index."""
    raise NotImplementedError


@api.on("read_key", idempotent=True)
async def read_key(
    request: swimring.Request,
    service: str,
    of: bytes,
    *,
    with_starts: bool = False,
) -> StoredKey | None:
    """Return the last checkpoint of a key, if it has a state."""
    raise NotImplementedError


@api.on("write_state", idempotent=True)
async def write_state(
    request: swimring.Request,
    service: str,
    of: bytes,
    *,
    state: bytes,
    reminders: list[list[typing.Any]],
    replace: bool,
    staged: Staged | None = None,
) -> bool:
    """Give a key a state, or delete it with an empty one. Return whether it had one, which needs ``replace``."""
    raise NotImplementedError


@api.on("add_starts", idempotent=True)
async def add_starts(
    request: swimring.Request,
    service: str,
    of: bytes,
    *,
    starts: list[list[typing.Any]],
) -> None:
    """Give a key those of these starts of runs that it lacks."""
    raise NotImplementedError


@api.on("count_due", idempotent=True)
async def count_due(
    request: swimring.Request,
    service: str,
    *,
    after: bytes | None = None,
) -> DuePage:
    """Count the due work in the keys that the node owns in memory, or with ``after`` in a page of rows."""
    raise NotImplementedError


@api.on("restart_key", idempotent=True)
async def restart_key(
    request: swimring.Request,
    service: str,
    of: bytes,
    *,
    parked: bool = False,
    drop: tuple[str, str] | None = None,
) -> Restarted:
    """End the running calls of a key. ``parked`` revives reminders, and ``drop`` removes one by name and id."""
    raise NotImplementedError


@api.on("has_records", idempotent=True)
async def has_records(request: swimring.Request, service: str) -> bool:
    """Return whether a key of ``service`` may have records or receipts. The export of 0.15 asks it."""
    raise NotImplementedError


@api.on("read_records", idempotent=True)
async def read_records(
    request: swimring.Request,
    service: str,
    of: bytes,
    *,
    mark: list[typing.Any],
    after: bytes = b"",
    receipts: bool = False,
    last_of: str | None = None,
) -> list[typing.Any] | None:
    """Return one of three kinds of arrays, as the arguments ask. Callers use the next three, which have their types."""
    raise NotImplementedError


@api.on("stage_records", idempotent=True)
async def stage_records(
    request: swimring.Request,
    service: str,
    of: bytes,
    *,
    life: bytes,
    records: list[StoredRecord],
    receipts: list[StoredReceipt],
    replace: bool,
) -> bytes | None:
    """Store records for a later ``write_state``, and return their life; None if the key would not be replaced."""
    raise NotImplementedError


@api.on("abandon_records", idempotent=True)
async def abandon_records(
    request: swimring.Request,
    service: str,
    of: bytes,
    *,
    life: bytes,
) -> None:
    """Let the sweep remove staged records."""
    raise NotImplementedError
