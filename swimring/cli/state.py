"""``swimring state``: list, show, delete, export and import the states that a cluster keeps for keys."""

from __future__ import annotations

import gzip
import io
import json
import sys
import zlib
from collections import Counter
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeVar

import anyio
from cyclopts import Parameter

from swimring._internal.control_characters import escape_control
from swimring._internal.text_files import expand_home
from swimring.admin.options.client_options import DEFAULT_CLIENT, AsJson, ClientOptions
from swimring.builtin import NAMESPACE
from swimring.cli.state_file import MAX_LINE, DamagedLine, End, Entry, Header, read_line, to_document
from swimring.errors import CallError, ConfigError, InvalidRequest, LocalProtocolError, NoSuchHandler
from swimring.identity import key_bytes
from swimring.service import list_keys as list_pages

from .client import run_with_client
from .completers import ServiceName
from .entrypoint import FAILED
from .key_lines import key_of_line, key_to_line
from .output import encodes_all, print_json, print_text

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
    from typing import TextIO

    from swimring.client import Mesh

T = TypeVar("T")

Prefix = Annotated[str, Parameter(help="Leave out keys that do not begin with it.")]
KeyArgument = Annotated[str, Parameter(help="The key, as `list` prints it.")]
InHex = Annotated[bool, Parameter(name="--hex", negative="", help="The key is in hexadecimal.")]

_AT_ONCE: Final = 64
"""Keys that an export or import asks for at the same time."""
_SHOWN_ERRORS: Final = 20


def list_keys(
    service: ServiceName, /, *, prefix: Prefix = "", client: ClientOptions = DEFAULT_CLIENT, as_json: AsJson = False
) -> None:
    """Print the keys of a service that have a state, a line for each. ``--within`` bounds the wait for each page."""

    async def show(mesh: Mesh) -> None:
        keys = _keys(mesh, service, prefix, within=client.within)
        if as_json:
            print_json([key if isinstance(key, str) else key_to_line(key) async for key in keys])
            return
        only_ascii = not encodes_all()
        async for key in keys:
            print_text(key_to_line(key, only_ascii=only_ascii))

    run_with_client(show, client, service=service, endless=True)


def show(
    service: ServiceName,
    key: KeyArgument,
    /,
    *,
    in_hex: InHex = False,
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,  # noqa: ARG001 - every command has it; this one prints nothing else
) -> None:
    """Print the state and the reminders of a key, as of its last checkpoint.

    Raises:
        CallError: the key has no state.
    """
    raw = _read_key(key, in_hex=in_hex)

    async def print_entry(mesh: Mesh) -> None:
        entry = await _read(mesh, service, raw, within=client.within)
        if entry is None:
            raise CallError(f"this key of {service} has no state", key=key)
        print_json(to_document(entry))

    run_with_client(print_entry, client, service=service, endless=True)


def delete(
    service: ServiceName,
    key: KeyArgument,
    /,
    *,
    in_hex: InHex = False,
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,
) -> None:
    """Delete the state and the reminders of a key."""
    nothing = Entry(key=_read_key(key, in_hex=in_hex), state=b"", reminders=[])

    async def delete_entry(mesh: Mesh) -> None:
        existed = await _write(mesh, service, nothing, replace=True, within=client.within)
        if as_json:
            print_json({"key": key, "deleted": existed})
        else:
            print_text(f"deleted {key}" if existed else f"{key} has no state")

    run_with_client(delete_entry, client, service=service, endless=True)


def export(
    service: ServiceName,
    /,
    *more: Annotated[ServiceName, Parameter(help="Further services, whose states follow in this order.")],
    prefix: Prefix = "",
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,  # noqa: ARG001 - as for `show`
) -> None:
    """Print the states of services as JSON Lines. ``--within`` bounds the wait for each key and page."""

    async def print_all(mesh: Mesh) -> None:
        for name in more:  # before any output, which would look complete without the later services
            _check_offered(mesh, name)
        for name in dict.fromkeys((service, *more)):
            count = await read_service(mesh, name, _print_line, prefix=prefix, within=client.within)
            sys.stdout.flush()
            report(f"exported {count_keys(count)} of {name}")

    run_with_client(print_all, client, service=service, endless=True)


async def read_service(
    mesh: Mesh, service: str, take: Callable[[Header | Entry | End], None], *, prefix: str, within: float
) -> int:
    """Pass the lines of an export of one service to ``take``; return the number of its keys."""
    count, batch = 0, list[bytes]()

    async def read_batch() -> None:
        nonlocal count
        for entry in await _each(lambda key: _read(mesh, service, key, within=within), batch):
            if entry is not None:  # else it was deleted since the listing
                take(entry)
                count += 1
        batch.clear()
        _show_progress(f"{count:,} keys")

    keys = _keys(mesh, service, prefix, within=within)
    key = await anext(keys, None)  # before any output, since it fails for a service that does not exist
    take(Header(service=service))
    while key is not None:
        batch.append(key_bytes(key))
        if len(batch) == _AT_ONCE:
            await read_batch()
        key = await anext(keys, None)
    await read_batch()
    take(End(keys=count))
    _show_progress("")
    return count


def import_states(
    file: Annotated[
        str, Parameter(allow_leading_hyphen=True, help="The output of `swimring state export`, or - for stdin.")
    ],
    /,
    *,
    service: Annotated[str | None, Parameter(help="The service to fill. Default: the one in the file.")] = None,
    replace: Annotated[bool, Parameter(negative="", help="Replace the states of keys that exist.")] = False,
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,
) -> int:
    """Give keys the states in a file, and return the exit status. Each line that cannot be imported is reported.

    Raises:
        ConfigError: the file cannot be read, or is no export of a version that this release reads.
    """
    with read_export(file) as (first, lines):
        run = _Import(file, first, service=service, replace=replace, within=client.within)
        run_with_client(lambda mesh: run.read(mesh, lines), client, service=service or first.service, endless=True)
    counts = {name: run.counts[name] for name in ("imported", "skipped", "errors")}
    if as_json:
        print_json(counts)
    else:
        _show_progress("")
        hint = " (--replace replaces them)" if counts["skipped"] else ""
        imported, skipped, errors = counts.values()
        print_text(f"imported {count_keys(imported)}, skipped {skipped:,} that exist{hint}, errors: {errors:,}")
    return FAILED if counts["errors"] else 0


class _Import:
    """Writes the lines of a file in batches. Several exports may follow each other."""

    def __init__(self, file: str, header: Header, *, service: str | None, replace: bool, within: float) -> None:
        self.counts = Counter[str]()
        self._file = file
        self._chosen = service
        self._service = service or header.service
        self._replace = replace
        self._within = within
        self._batch: dict[bytes, tuple[int, Entry]] = {}
        self._in_export: int | None = 0
        """Lines since the last header; None behind the end of its export."""
        self._lacks_header = False
        """Whether the line in the place of a header was damaged, so that the service of the next keys is unknown."""

    async def read(self, mesh: Mesh, lines: Iterator[tuple[int, Header | Entry | End | DamagedLine]]) -> None:
        number = 1
        _check_offered(mesh, self._service)
        for number, line in lines:
            if not isinstance(line, Entry) or line.key in self._batch or len(self._batch) == _AT_ONCE:
                await self._write_batch(mesh)  # so the lines of one key, and the errors, keep their order
            match line:
                case Header():
                    self._check_ended(number)
                    self._service, self._in_export = self._chosen or line.service, 0
                    self._lacks_header = False
                    _check_offered(mesh, self._service)
                    continue
                case End():
                    if (found := self._in_export or 0) < line.keys and not self._lacks_header:
                        self._fail(number, f"the export had {line.keys:,} keys, and the file has {found:,} of them")
                    self._in_export = None
                    continue
                case Entry() if self._lacks_header:
                    self._fail(number, "its service is unknown, because the header of its export is damaged")
                case Entry():
                    self._batch[line.key] = number, line
                case DamagedLine():
                    self._fail(number, str(line))
                    self._lacks_header |= self._in_export is None
            if self._in_export is not None:
                self._in_export += 1
        await self._write_batch(mesh)
        self._check_ended(number)

    def _check_ended(self, number: int) -> None:
        if self._in_export is not None:
            self._fail(number, 'the export is cut off: its last line, {"exported": N}, is missing')

    async def _write_batch(self, mesh: Mesh) -> None:
        async def write(line: tuple[int, Entry]) -> None:
            number, entry = line
            try:
                existed = await _write(mesh, self._service, entry, replace=self._replace, within=self._within)
            except InvalidRequest as error:
                self._fail(number, error.reason)
            except LocalProtocolError as error:  # it is too large to be sent
                self._fail(number, str(error))
            except CallError as error:
                error.reason = f"the import stopped at line {number}, and can be repeated: {error.reason}"
                raise
            else:
                self.counts["skipped" if existed and not self._replace else "imported"] += 1

        await _each(write, list(self._batch.values()))
        self._batch.clear()
        _show_progress(f"{self.counts.total():,} lines")

    def _fail(self, number: int, reason: str) -> None:
        self.counts["errors"] += 1
        if self.counts["errors"] <= _SHOWN_ERRORS:
            report(f"swimring: {self._file}, line {number}: {reason}")


# ------------------------------------------------------------------------------------------------------------ the calls


def _check_offered(mesh: Mesh, service: str) -> None:
    if service not in mesh.services:
        raise ConfigError("service", service, f"the cluster has: {', '.join(mesh.services) or 'none'}")


def _read_key(key: str, *, in_hex: bool) -> bytes:
    try:
        return key_bytes(bytes.fromhex(key)) if in_hex else key_of_line(key)
    except ValueError:
        raise ConfigError("key", key, "with --hex, pairs of hexadecimal digits") from None


def _keys(mesh: Mesh, service: str, prefix: str, *, within: float) -> AsyncIterator[str | bytes]:
    """Iterate over the keys of a service. ``within`` bounds each page, since a listing may have any length."""

    async def request(message: dict[str, Any], *, idempotent: bool) -> Any:
        with _bounded(within):
            return await mesh.request(message, idempotent=idempotent)

    return list_pages(request, service, prefix=prefix)


async def _read(mesh: Mesh, service: str, key: bytes, *, within: float) -> Entry | None:
    found = await _ask(mesh, {"cmd": "read_state", "service": service, "of": key}, within)
    return None if found is None else Entry(key=key, state=found[0], reminders=found[1])


async def _write(mesh: Mesh, service: str, entry: Entry, *, replace: bool, within: float) -> bool:
    fields = {"service": service, "of": entry.key, "state": entry.state, "reminders": entry.reminders}
    return bool(await _ask(mesh, {"cmd": "write_state", **fields, "replace": replace}, within))


async def _ask(mesh: Mesh, message: dict[str, Any], within: float) -> Any:
    try:
        with _bounded(within):
            return await mesh.request({"ns": NAMESPACE, **message}, idempotent=True)
    except NoSuchHandler as error:
        text = f"{error.owner} runs an earlier release, which lacks this command: update it first"
        raise NoSuchHandler(text, owner=error.owner) from error


@contextmanager
def _bounded(within: float) -> Iterator[None]:
    with anyio.move_on_after(within) as scope:
        yield
    if scope.cancelled_caught:
        raise CallError(f"no answer within {within:g} s", maybe_executed=True)


async def _each(call: Callable[[Any], Awaitable[T]], items: Sequence[Any]) -> list[T]:
    """Call for all items at once, and return the results in their order; or raise the first error, without a group."""
    results: dict[int, T] = {}
    errors: dict[int, CallError] = {}

    async def one(index: int) -> None:
        try:
            results[index] = await call(items[index])
        except CallError as error:
            errors[index] = error

    async with anyio.create_task_group() as tasks:
        for index in range(len(items)):
            tasks.start_soon(one, index)
    if errors:
        raise errors[min(errors)]
    return [results[index] for index in range(len(items))]


# ---------------------------------------------------------------------------------------------------- files and streams


def _print_line(line: Header | Entry | End) -> None:
    # In ASCII, which passes every locale, shell and terminal unchanged.
    sys.stdout.write(f"{json.dumps(to_document(line))}\n")


def count_keys(count: int) -> str:
    """Return a number of keys in words."""
    return f"{count:,} key{'s' * (count != 1)}"


def _show_progress(text: str) -> None:
    if sys.stderr.isatty():
        print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)  # noqa: T201 - stdout has the data


def report(text: str) -> None:
    """Print a line to stderr, in the place of the progress."""
    _show_progress("")
    print(escape_control(text), file=sys.stderr)  # noqa: T201 - the same


@contextmanager
def read_export(file: str) -> Iterator[tuple[Header, Iterator[tuple[int, Header | Entry | End | DamagedLine]]]]:
    """Open an export. The block gets its first line, and the further ones with their numbers.

    Raises:
        ConfigError: the file cannot be read, or is no export of a version that this release reads.
    """
    with _open_text(file) as text:
        lines = _read_lines(text)
        number, first = next(lines, (1, DamagedLine("the file is empty")))
        if not isinstance(first, Header):
            why = first if isinstance(first, DamagedLine) else "the header of an export is missing"
            raise ConfigError("file", file, f"the output of `swimring state export`; line {number}: {why}")
        yield first, lines


@contextmanager
def _open_text(file: str) -> Iterator[TextIO]:
    """Open a file that may be compressed with gzip, and be in UTF-16, as PowerShell writes it."""
    with ExitStack() as stack:
        try:
            raw: Any = (
                sys.stdin.buffer if file == "-" else stack.enter_context(expand_home(file, setting="file").open("rb"))
            )
            if raw.peek(2).startswith(b"\x1f\x8b"):
                raw = stack.enter_context(gzip.open(raw))
            is_wide = raw.peek(2).startswith((b"\xff\xfe", b"\xfe\xff"))
        except (OSError, EOFError, zlib.error) as error:
            reason = (getattr(error, "strerror", None) or str(error)).lower()
            raise ConfigError("file", file, f"a file that can be read; this one: {reason}") from error
        # Bytes that are no UTF-8 become surrogates, so that only their line is damaged.
        yield io.TextIOWrapper(raw, *(("utf-16", "surrogatepass") if is_wide else ("utf-8", "surrogateescape")))


def _read_lines(text: TextIO) -> Iterator[tuple[int, Header | Entry | End | DamagedLine]]:
    """Yield each line that is not empty, with its number."""
    number = 0
    try:
        while line := text.readline(MAX_LINE):
            number += 1
            if len(line) == MAX_LINE and not line.endswith("\n"):
                while line and not line.endswith("\n"):
                    line = text.readline(MAX_LINE)
                yield number, DamagedLine(f"it has more than {MAX_LINE:,} characters")
            elif line := line.lstrip("\ufeff").strip():
                yield number, _read_or_damaged(line)
    except (OSError, EOFError, UnicodeError, zlib.error) as error:
        yield number + 1, DamagedLine(f"the rest of the file cannot be read: {error}")


def _read_or_damaged(line: str) -> Header | Entry | End | DamagedLine:
    try:
        line.encode()
        return read_line(line)
    except UnicodeEncodeError:
        return DamagedLine("it is not in UTF-8, or has half of a surrogate pair")
    except DamagedLine as error:
        return error
