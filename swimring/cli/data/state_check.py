"""``swimring state check``: tests before a deploy whether a new program can read all that the old one has stored.

A renamed field or a changed type would otherwise show only when a call opens the key, perhaps weeks later. The command
imports the new program, and reads the lines of an export, from a file or straight from the running cluster. For each
key, `_Trial` loads the state, the records, the reminders and the stored answers with the new classes, and encodes them
again. Nothing is written to the cluster.

The export of one service is a `Header`, a `StateLine` for each key, and an `End`. The records and receipts of a key
come before its `StateLine`, in `RecordsLine` objects.

It also counts the work that is *between attempts*: reminders and steps of workflows that have begun and will run again.
Their calls count once only if the new program repeats them with the same arguments.
"""

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Annotated, Any, Final

from cyclopts import Parameter

from swimring.admin.inspection.state_file import DamagedLine, End, Header, Line, RecordsLine, StateLine
from swimring.admin.options.client_options import DEFAULT_CLIENT, AsJson, ClientOptions, Target
from swimring.cli.common.client import run_with_client
from swimring.cli.common.importer import load_services
from swimring.cli.common.key_lines import count_keys, key_to_line
from swimring.cli.common.output import print_json, print_text, report
from swimring.cli.entrypoint import FAILED
from swimring.cli.standard_streams import stdout_to_stderr
from swimring.client import Mesh
from swimring.codec import UpgradeTrace, collecting_warnings, decode, tolerating
from swimring.errors import ConfigError, HandlerFailed, InvalidResult, SwimringError
from swimring.mux import decode_failure
from swimring.recipes import Workflows
from swimring.recipes.workflows.run_state import RunState
from swimring.service import Endpoint, OwnedKeys, Service
from swimring.state import LINK, MAX_STATE_BYTES, OVERFLOW, STORED_ERROR, Family, kind_of, read_reminders
from swimring.state.stamps import without_stamp

from .state import Prefix, read_export, read_service
from .state_client import StateClient

_SHOWN: Final = 20
_LISTED_IN_JSON: Final = 1_000


def check(
    app: Target,
    file: Annotated[
        str | None,
        Parameter(help="The output of `swimring state export`, or - for stdin. Default: read the running cluster."),
    ] = None,
    /,
    *,
    prefix: Prefix = "",
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,
) -> int:
    """Read each stored value with the classes of a program, and write it again in memory. Return the exit status.

    Raises:
        ConfigError: the file is no export, or the cluster has none of the program's services with state.
    """
    with stdout_to_stderr():
        services = load_services(app)
    trial = _Trial(services, prefix.encode(errors="surrogateescape"))
    with_state = [service.name for service in services if len(service.owned)]

    async def read_cluster(mesh: Mesh) -> None:
        if with_state and set(with_state).isdisjoint(mesh.services):
            allowed = f"a program with a service of the cluster, which has: {', '.join(mesh.services) or 'none'}"
            raise ConfigError("app", app, allowed)
        for name in (service.name for service in services):
            if name in mesh.services:  # also one without own_keys, which may have had them
                ask = StateClient(mesh, within=client.within)
                await read_service(ask, name, trial.take, prefix=prefix, needs_snapshot=False)
            elif name in with_state:
                report(f"swimring: {name} is not checked, because no member offers it")

    with stdout_to_stderr():  # upgrades and constructors may print too
        if file is None:
            run_with_client(read_cluster, client, service=next(iter(with_state), None), endless=True)
        else:
            with read_export(file) as (header, lines):
                trial.take(header)
                for number, line in lines:
                    trial.take(line, f"{file}, line {number}: ")
            trial.check_ended(f"{file}: ")
    if as_json:
        more = trial.count - len(trial.problems)
        document: dict[str, object] = {"checked": trial.checked, "problems": trial.problems, "more": more}
        if trial.repeated:
            document["between_attempts"] = trial.repeated
        if trial.warnings:
            document["warnings"] = list(trial.warnings)
        print_json(document)
    else:
        for problem in (*trial.problems[:_SHOWN], *trial.warnings):
            report(f"swimring: {problem}")
        for location in trial.repeated[:_SHOWN]:
            report(f"swimring: between attempts: {location}")
        if trial.repeated_count:
            advice = "if this deploy changes the fields of an argument of their calls, let them end first"
            report(f"swimring: reminders and steps between attempts: {trial.repeated_count:,}; {advice}")
        print_text(f"checked {count_keys(trial.checked)}, problems: {trial.count:,}")
    return FAILED if trial.count else 0


class _Trial:
    """Tries the lines of exports with the services of a program.

    Attributes:
        checked: the number of keys that it has tried.
        count: the number of problems.
        problems: the first of them, each with its place.
        warnings: what is no problem of a value, but matters for the deploy; each once.
        repeated_count: the number of reminders and steps that have begun, and so may repeat their calls. No problem.
        repeated: the places of the first of them.
    """

    def __init__(self, services: Iterable[Service], prefix: bytes) -> None:
        self.checked = self.count = self.repeated_count = 0
        self.repeated: list[str] = []
        self.problems: list[str] = []
        self.warnings: dict[str, None] = {}
        self._services = {service.name: service for service in services}
        self._prefix = prefix
        self._service: Service | None = None
        self._lines: int | None = None
        """Keys and damaged lines since the last header; None outside an export."""
        self._records: dict[str, dict[Any, Any]] = {}
        """By name, the records for the next `StateLine`. Their values are kept only if a check uses them."""

    def take(self, line: Line | DamagedLine, location: str = "") -> None:
        """Try one line. ``location`` precedes the texts of its problems."""
        match line:
            case Header():
                self.check_ended(location)
                self._service = self._services.get(line.service)
                self._lines = 0
                if self._service is None:
                    self._add(f"{location}the program has no service {line.service}")
                return
            case RecordsLine():
                if self._service is not None and line.key.startswith(self._prefix):
                    self._try_records(
                        self._service, line, f"{location}{self._service.name}, key {key_to_line(line.key)}"
                    )
                return
            case End():
                if (found := self._lines or 0) < line.keys:
                    self._add(f"{location}the export had {line.keys:,} keys, and the file has {found:,} of them")
                self._service = self._lines = None
            case DamagedLine():
                self._add(f"{location}{line}")
            case StateLine() if self._lines is None:
                self._add(f"{location}the header of its export is missing")
            case StateLine() if self._service is not None and line.key.startswith(self._prefix):
                self.checked += 1
                self._try_key(self._service, line, f"{location}{self._service.name}, key {key_to_line(line.key)}")
        self._records = {}
        if self._lines is not None:
            self._lines += 1

    def check_ended(self, location: str) -> None:
        """Check that the last export was whole."""
        if self._lines is not None:
            self._add(f'{location}an export is cut off: its last line, {{"exported": N}}, is missing')

    def _try_key(self, service: Service, line: StateLine, location: str) -> None:
        # `owned` is the `own_keys` declaration that covers this key. It has the classes of its state, reminders and
        # records.
        owned = service.owned.find(line.key)
        if owned is None:
            self._add(f"{location}: the program has no own_keys for this key")
            return
        if line.state:  # else the key is deleted, and has only reminders, for workflow runs that it has requested
            self._try_state(service, owned, line, location)
        self._try_reminders(service, owned, line, location)

    def _try_state(self, service: Service, owned: OwnedKeys[Any], line: StateLine, location: str) -> None:
        with self._trying(location):
            # `unknown` has the stored fields that the new class lacks, which a node keeps and writes again.
            state, unknown = owned.load(line.state)
            # This declaration allows keys without a state, and None stands for that.
            if state is None and owned.form.missing:
                return
            if (size := len(owned.dump(state, unknown))) > MAX_STATE_BYTES:
                self._add(f"{location}: the state grows to {size:,} bytes, and at most {MAX_STATE_BYTES:,} are stored")
            # The key is a workflow run. A pending step that was tried already will be tried again.
            if isinstance(state, RunState):
                for pending in state.pending.values():
                    if pending.tries:
                        self._add_repeated(f"{location}, {pending.title}")
            # The state may be of an older version of its class. Check that its upgrade fits the indexes of `find_by`.
            if owned.indexes is not None:
                problems, warnings = owned.indexes.check_upgrades(lambda: owned.form.load(line.state))
                for problem in problems:
                    self._add(f"{location}: {problem}")
                self.warnings |= dict.fromkeys(f"{service.name}: {warning}" for warning in warnings)
            for function in owned.checks:
                function(state)
            with _as_in_a_call():
                for with_records in owned.record_checks:
                    with_records(line.key, state, {name: self._records.get(name, {}) for name in owned.record_kinds})
        for name in sorted(self._records.keys() - owned.record_kinds.keys() - {OVERFLOW}):
            self._add(f"{location}: the program does not declare its records {name}")

    def _try_reminders(self, service: Service, owned: OwnedKeys[Any], line: StateLine, location: str) -> None:
        for reminder in read_reminders(line.reminders, now=0.0):
            reminder_location = f"{location}, reminder {reminder.name} {reminder.id}".rstrip()
            if reminder.attempt and not isinstance(service, Workflows):  # the reminder of a run makes no calls itself
                self._add_repeated(reminder_location)
            with self._trying(reminder_location):
                if kind_of(reminder).family is Family.SENT_CALLS:
                    if not owned.sends:
                        raise SwimringError("its own_keys lacks sends=True")
                    continue
                if owned.reminder_handler(reminder.name) is None:
                    raise SwimringError("the program has no handler for it")
                data = owned.load_reminder_data(reminder.name, reminder.data)
                owned.dump_reminder_data(reminder.name, data, has_id=False)
                if reminder.name in owned.reminder_checks:
                    with _as_in_a_call():
                        owned.reminder_checks[reminder.name](data)

    def _try_records(self, service: Service, line: RecordsLine, location: str) -> None:
        owned = service.owned.find(line.key)
        for name, id_, value in line.records:
            loaded = self._records.setdefault(name, {})
            if owned is not None and name in owned.record_kinds:
                with self._trying(f"{location}, record {id_!r} of {name}"):
                    form = owned.record_kinds[name].form
                    record, unknown = form.restore(without_stamp(value))
                    form.dump(record, unknown)
                    if owned.record_checks:
                        loaded[id_] = record
        for _, answer, _ in line.receipts:
            with self._trying(f"{location}, receipt"):
                _try_answer(service, answer)

    @contextmanager
    def _trying(self, location: str) -> Iterator[None]:
        """Record the error and the warnings of a block as problems of ``location``.

        Constraints on values are not enforced here, since a node also opens a stored value that breaks a newer one.
        """
        upgrades = UpgradeTrace()
        with collecting_warnings() as warnings, tolerating(lambda _marks: True), upgrades.recording():
            try:
                yield
            except Exception as error:  # noqa: BLE001 - constructors and checks are code of the program
                self._add(f"{location}: {error if isinstance(error, SwimringError) else repr(error)}")
        for warning in dict.fromkeys(warnings):  # a state may have thousands of objects of one class
            self._add(f"{location}: {warning}")
        for kind, name in upgrades.left_out:  # no problem, since an upgrade may reset a field on purpose
            loss = f"an upgrade of {kind.__name__} does not return the field {name}, so its stored values are lost"
            self.warnings[f"warning: {loss}"] = None

    def _add_repeated(self, location: str) -> None:
        self.repeated_count += 1
        if self.repeated_count <= _LISTED_IN_JSON:
            self.repeated.append(location)

    def _add(self, problem: str) -> None:
        self.count += 1
        if self.count <= _LISTED_IN_JSON:
            self.problems.append(problem)


def _as_in_a_call() -> AbstractContextManager[None]:
    """Enforce constraints again, for stored values that become the arguments of a call."""
    return tolerating(lambda _marks: False)


def _try_answer(service: Service, answer: bytes) -> None:
    """Read a receipt, the stored answer of a call with ``once=True``, as a repetition of that call would.

    A receipt does not name its handler, so it passes if its result fits any handler with ``once``.
    """
    if answer.startswith(LINK):  # it only points to another receipt, which is checked by itself
        return
    if answer.startswith(STORED_ERROR):
        failed = decode_failure(answer.removeprefix(STORED_ERROR))
        # `rebuild` returns its argument if the program has no class that can make this error.
        if isinstance(failed, HandlerFailed) and failed.declared and service.errors.rebuild(failed) is failed:
            raise SwimringError(f"the program cannot create the stored error {failed.declared[0]}")
        return
    refusals = []
    for endpoint in service.endpoints:
        if endpoint.once and isinstance(endpoint, Endpoint):
            try:
                endpoint.load_result(decode(answer))
            except InvalidResult as error:
                refusals.append(error.reason)
            else:
                return
    reasons = "; ".join(refusals) or "there is none"
    raise SwimringError(f"the stored result fits no handler with once=True: {reasons:.1000}")
