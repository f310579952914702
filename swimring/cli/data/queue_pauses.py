"""``swimring state pause`` and ``state resume``: do what a handler's ``pause()`` and ``resume()`` do, for many keys.

Each key gets a request of its own, which changes nothing the second time. So a command that has failed for some keys
can be repeated. Nothing is stored about the prefix.
"""

from collections import Counter
from collections.abc import AsyncIterator
from typing import Annotated, Final

import anyio
from cyclopts import Parameter

from swimring._internal.key_lines import key_to_json, key_to_line, to_key
from swimring._internal.version import PROTOCOL_19
from swimring.admin.options.client_options import DEFAULT_CLIENT, AsJson, ClientOptions
from swimring.cli.common.client import only, run_with_client
from swimring.cli.common.completers import ServiceName
from swimring.cli.common.key_lines import count_keys
from swimring.cli.common.output import encodes_all, print_json, print_text, report, show_progress
from swimring.cli.entrypoint import FAILED
from swimring.client import Mesh
from swimring.errors import CallError, ConfigError, SwimringError
from swimring.identity import Key, key_bytes
from swimring.service import builtin_api, list_keys
from swimring.swim import Member

from .state import InHex, check_offered, key_of_argument
from .state_client import StateClient

RecordsName = Annotated[str, Parameter(help="The name of the records that have the consumer.")]
OneKey = Annotated[str | None, Parameter(help="The key, as `list` prints it.")]
KeysBeginning = Annotated[str | None, Parameter(help="Take each existing key that begins with it.")]
AllKeys = Annotated[bool, Parameter(name="--all", negative="", help="Take each existing key of the service.")]

_AT_ONCE: Final = 32
"""Keys that are changed at the same time. Each may have to be opened, beside the service's own calls."""


def pause(
    service: ServiceName,
    records: RecordsName,
    key: OneKey = None,
    /,
    *,
    prefix: KeysBeginning = None,
    all_keys: AllKeys = False,
    in_hex: InHex = False,
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,
) -> int:
    """Pause the queues of some keys, and return the exit status. ``--within`` bounds the wait for each key."""
    change = _Change(service, records, client, is_paused=True)
    return change.run(_read_keys(key, prefix, all_keys=all_keys, in_hex=in_hex), as_json=as_json)


def resume(
    service: ServiceName,
    records: RecordsName,
    key: OneKey = None,
    /,
    *,
    prefix: KeysBeginning = None,
    all_keys: AllKeys = False,
    in_hex: InHex = False,
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,
) -> int:
    """Resume the queues of some keys; as `pause`."""
    change = _Change(service, records, client, is_paused=False)
    return change.run(_read_keys(key, prefix, all_keys=all_keys, in_hex=in_hex), as_json=as_json)


def _read_keys(key: str | None, prefix: str | None, *, all_keys: bool, in_hex: bool) -> bytes | str:
    """Return one key as bytes, or a prefix as text."""
    if key is not None and prefix is None and not all_keys:
        return key_of_argument(key, in_hex=in_hex)
    if key is not None or in_hex or (prefix is None and not all_keys) or (prefix and all_keys):
        raise ConfigError("the keys", "none, or several choices", "give one of KEY, --prefix TEXT and --all")
    if not prefix and not all_keys:  # as from a variable of the shell that is not set
        raise ConfigError("--prefix", prefix, "an empty prefix takes all keys of the service, so it needs --all")
    return prefix or ""


class _Change:
    """One run of either command."""

    def __init__(self, service: str, records: str, client: ClientOptions, *, is_paused: bool) -> None:
        self._service = service
        self._name = records
        self._client = client
        self._is_paused = is_paused
        self._verb = "paused" if is_paused else "resumed"
        self._outcomes = Counter[str]()
        self._other_queues: list[str] | None = None
        """Those of a node that has no consumer of this name."""
        self._failed: dict[Key, str] = {}
        self._refusal: PermissionError | None = None

    def run(self, keys: bytes | str, *, as_json: bool) -> int:
        async def change(mesh: Mesh) -> None:
            check_offered(mesh, self._service)
            if isinstance(keys, bytes):
                await self._change_one(mesh, keys)
            else:
                await self._change_all(mesh, keys)

        try:
            run_with_client(change, self._client, service=self._service, endless=True)
        finally:  # also if the listing has failed half way
            show_progress("")
            if self._outcomes["changed"] or self._outcomes["unchanged"] or self._failed:
                self._print(has_prefix=isinstance(keys, str), as_json=as_json)
        return FAILED if self._failed else 0

    async def _change_one(self, mesh: Mesh, key: bytes) -> None:
        await self._change(mesh, key)
        self._check_going_on()
        if self._outcomes["no key"] or self._outcomes["no queue"]:
            lack = "has no state" if self._outcomes["no key"] else f"has no queue {self._name}"
            raise SwimringError(f"{_line(to_key(key))} of {self._service} {lack}")

    async def _change_all(self, mesh: Mesh, prefix: str) -> None:
        ask = StateClient(mesh, within=self._client.within)
        keys = list_keys(lambda message, **_: ask(message), self._service, prefix=prefix)
        while batch := await _take(keys, _AT_ONCE):
            async with anyio.create_task_group() as tasks:
                for key in batch:
                    tasks.start_soon(self._change, mesh, key_bytes(key))
            self._check_going_on()
            show_progress(f"{self._outcomes.total() + len(self._failed):,} keys")
        if not (self._outcomes["changed"] or self._outcomes["unchanged"] or self._failed):
            raise SwimringError(f"no key of {self._service} with the queue {self._name} begins with {prefix!r}")

    def _check_going_on(self) -> None:
        """Raise what would be the end of each further key too."""
        if self._refusal is not None:
            raise self._refusal
        if self._other_queues is not None and not (self._outcomes["changed"] or self._outcomes["unchanged"]):
            self._failed.clear()  # the name is wrong, and not each key
            others = ", ".join(self._other_queues) or "none"
            raise SwimringError(f"{self._service} has no consumer of records {self._name!r}; its queues: {others}")

    async def _change(self, mesh: Mesh, key: bytes) -> None:
        try:
            outcome = await self._send(mesh, key)
        except PermissionError as refusal:  # by an access file
            self._refusal = refusal
        except SwimringError as error:
            self._failed[to_key(key)] = error.reason if isinstance(error, CallError) else str(error)
        else:
            if isinstance(outcome, str):
                self._outcomes[outcome] += 1
            else:
                self._other_queues = outcome
                self._failed[to_key(key)] = "its node lacks that consumer: repeat the command after the deploy"

    async def _send(self, mesh: Mesh, key: bytes) -> builtin_api.PauseOutcome:
        command, within = builtin_api.pause_queue, self._client.within
        if not any(member.status.active and _is_old(member) for member in mesh.members):
            ask = StateClient(mesh, within=within)
            return await builtin_api.send(ask, command, self._service, key, name=self._name, is_paused=self._is_paused)
        owner = mesh.lookup(key, self._service)  # any other node may be one that cannot pass the command on
        if _is_old(owner):
            raise SwimringError(f"its node {owner.name} runs release 0.18: repeat the command after the roll")
        with anyio.move_on_after(within):
            return await only(owner, mesh).call(command, self._service, key, name=self._name, is_paused=self._is_paused)
        raise SwimringError(f"no answer within {within:g} s")

    def _print(self, *, has_prefix: bool, as_json: bool) -> None:
        changed, unchanged = self._outcomes["changed"], self._outcomes["unchanged"]
        for key, reason in self._failed.items():
            report(f"swimring: {_line(key)} may not be {self._verb}: {reason}")
        if as_json:
            failed = [{"key": key_to_json(key), "error": reason} for key, reason in self._failed.items()]
            print_json({"changed": changed, "unchanged": unchanged, "failed": failed})
        else:
            others = f"{unchanged:,} paused already" if self._is_paused else f"{unchanged:,} not paused"
            print_text(f"{self._verb} {self._name} of {count_keys(changed)}; {others}, {len(self._failed):,} failed")
        if has_prefix and self._is_paused:
            report("a key that is created later is not paused")


async def _take(keys: AsyncIterator[Key], most: int) -> list[Key]:
    taken: list[Key] = []
    while len(taken) < most and (key := await anext(keys, None)) is not None:
        taken.append(key)
    return taken


def _is_old(member: Member) -> bool:
    return member.metadata.serving_state.protocol < PROTOCOL_19


def _line(key: Key) -> str:
    return key_to_line(key, only_ascii=not encodes_all())
