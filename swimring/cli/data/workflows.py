"""``swimring workflows``: lets an operator look into the runs of a `Workflows` service, and get a stuck one going.

A run is *stuck* if it cannot go on by itself, for example because a step keeps failing or its code has changed.
``list`` and ``show`` find it and its problem. ``retry``, ``resolve``, ``cancel`` and ``delete`` each call the handler
of that name in `swimring.recipes.workflows.operator_commands`. After a change, the command reports what has become of
the run.

A run is one call of a workflow function, and a *step* is a part of it whose outcome is stored. A *compensation* undoes
a step if the run fails or is cancelled. ``Workflows(service)`` serves here only as a client: it has no functions.
"""

import json
import sys
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from dataclasses import asdict
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, Final

import anyio
from cyclopts import Parameter

from swimring._internal.control_characters import escape_line
from swimring.admin.inspection.documents import run_document
from swimring.admin.options.client_options import DEFAULT_CLIENT, AsJson, ClientOptions
from swimring.cli.common.client import run_with_client
from swimring.cli.common.completers import ServiceName
from swimring.cli.common.key_lines import key_of_line, key_to_json, key_to_line
from swimring.cli.common.output import print_json, print_table, print_text
from swimring.cli.entrypoint import FAILED
from swimring.client import Mesh
from swimring.errors import CallError, ConfigError
from swimring.recipes import NoSuchRun, RunInfo, Workflows
from swimring.recipes.workflows.run_state import RunStatusName

RunId = Annotated[str, Parameter(help="The id of the run, as `swimring workflows list` prints it.")]

_WATCH_FOR: Final = 1.0
"""Seconds for which a command watches the run that it has changed. A wrong decision makes it stuck again at once."""


def list_runs(
    service: ServiceName,
    /,
    *,
    status: Annotated[RunStatusName | None, Parameter(help="Leave out runs with another status.")] = None,
    limit: Annotated[int, Parameter(help="The most runs to print.")] = 100,
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,
) -> None:
    """Print the runs of a service by status, the newest first."""
    if limit < 1:
        raise ConfigError("limit", limit, "a whole number above 0")

    async def print_runs(mesh: Mesh) -> None:
        found: list[tuple[str, RunInfo]] = []
        async with aclosing(Workflows(service).runs(mesh, status)) as runs:
            async for run in runs:
                if len(found) == limit:
                    _warn(f"there are more than {limit} runs: give --status, or raise --limit")
                    break
                found.append(run)
        if as_json:
            print_json([run_document(run_id, info) for run_id, info in found])
            return
        rows = [(key_to_line(id_), run.status, run.workflow, _time(run.started), _doing(run)) for id_, run in found]
        print_table(("run", "status", "workflow", "started", "detail"), rows, title=f"runs of {service}")

    run_with_client(print_runs, client, service=service)


def show(
    service: ServiceName, run: RunId, /, *, client: ClientOptions = DEFAULT_CLIENT, as_json: AsJson = False
) -> None:
    """Print the status and the steps of a run."""
    run = _read_run(run)

    async def print_run(mesh: Mesh) -> None:
        workflows = Workflows(service)
        info = await workflows.status(mesh, run)
        steps = await workflows.steps(mesh, run)
        if as_json:
            print_json({**run_document(run, info), "steps": [asdict(step) for step in steps]})
            return
        print_text(f"{key_to_line(run)}: {info.workflow}, version {info.version}, started {_time(info.started)}")
        print_text(_summary(run, info), wrap=True)
        rows = [
            (
                str(step.number),
                f"{step.kind} {step.name}",
                step.status,
                str(step.tries or ""),
                _time(step.began),
                step.detail,
            )
            for step in steps
        ]
        print_table(("number", "step", "status", "tries", "began", "detail"), rows, title="", keep=3)
        for step in steps:
            if step.idempotency_key:
                print_text(f"number {step.number} has the idempotency key {step.idempotency_key}")

    run_with_client(print_run, client, service=service)


def retry(
    service: ServiceName, run: RunId, /, *, client: ClientOptions = DEFAULT_CLIENT, as_json: AsJson = False
) -> int:
    """Let a stuck or failed run go on."""
    run = _read_run(run)

    async def change(workflows: Workflows, mesh: Mesh) -> None:
        for warning in await workflows.retry(mesh, run):
            _warn(warning)

    return _change_and_report(service, run, change, client=client, as_json=as_json)


def resolve(
    service: ServiceName,
    run: RunId,
    step: Annotated[str, Parameter(help="The number or name of the step, as in `swimring workflows show`.")],
    /,
    *,
    result: Annotated[str | None, Parameter(help="The step has had its effect, and returned this JSON.")] = None,
    error: Annotated[str | None, Parameter(help="The step has had no effect, and raised this declared error.")] = None,
    arguments: Annotated[str | None, Parameter(help="The arguments of --error, as a JSON array or object.")] = None,
    again: Annotated[bool, Parameter(negative="", help="The step has had no effect: run it with a new id.")] = False,
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,
) -> int:
    """Record the decision about a step without an outcome, and let its run go on."""
    if (result is not None) + (error is not None) + again != 1:
        raise ConfigError("resolve", None, "give exactly one of --result JSON, --error NAME and --again")
    if arguments is not None and error is None:
        raise ConfigError("arguments", arguments, "they belong to --error")
    run = _read_run(run)
    decision: dict[str, Any] = {"error": error, "again": again}
    if result is not None:
        decision["result"] = _read_json(result, option="result", parse_float=Decimal)
    if arguments is not None:
        decision["arguments"] = _read_json(arguments, option="arguments", parse_float=float)

    async def change(workflows: Workflows, mesh: Mesh) -> None:
        await workflows.resolve(mesh, run, step, **decision)

    return _change_and_report(service, run, change, client=client, as_json=as_json)


def cancel(
    service: ServiceName,
    run: RunId,
    /,
    *,
    force: Annotated[bool, Parameter(negative="", help="End it at once, without its compensations.")] = False,
    client: ClientOptions = DEFAULT_CLIENT,
    as_json: AsJson = False,
) -> int:
    """Cancel a run."""
    run = _read_run(run)

    async def change(workflows: Workflows, mesh: Mesh) -> None:
        await workflows.cancel(mesh, run, force=force)

    return _change_and_report(service, run, change, client=client, as_json=as_json)


def delete(
    service: ServiceName, run: RunId, /, *, client: ClientOptions = DEFAULT_CLIENT, as_json: AsJson = False
) -> None:
    """Delete a run that has ended."""
    run = _read_run(run)

    async def delete_run(mesh: Mesh) -> None:
        workflows = Workflows(service)
        has_existed = True
        try:
            await workflows.status(mesh, run)
        except NoSuchRun:  # deleting it succeeds, but a mistyped id must not be reported as deleted
            has_existed = False
        try:
            await workflows.delete(mesh, run)
        except ValueError as refusal:
            raise CallError(str(refusal)) from None
        if as_json:
            print_json({"id": key_to_json(run), "deleted": has_existed})
        else:
            print_text(f"{key_to_line(run)} is deleted" if has_existed else f"there is no run {key_to_line(run)}")

    run_with_client(delete_run, client, service=service)


def _read_run(line: str) -> str:
    try:
        return key_of_line(line).decode()
    except UnicodeDecodeError:
        raise ConfigError("run", line, "the id of a run is text") from None


def _change_and_report(
    service: str,
    run: str,
    change: Callable[[Workflows, Mesh], Awaitable[None]],
    *,
    client: ClientOptions,
    as_json: bool,
) -> int:
    """Change a run and print what has become of it; return the exit status, which is 1 if it is stuck."""
    statuses: list[RunInfo] = []

    async def use(mesh: Mesh) -> None:
        workflows = Workflows(service)
        try:
            await change(workflows, mesh)
        except ValueError as refusal:
            raise CallError(str(refusal)) from None
        statuses.append(await workflows.status(mesh, run))
        with anyio.move_on_after(_WATCH_FOR):
            async with workflows.watch(mesh, run) as changes:
                async for info in changes:
                    statuses.append(info)
                    if info.status != "running":
                        break

    run_with_client(use, client, service=service)
    if as_json:
        print_json(run_document(run, statuses[-1]))
    else:
        print_text(_summary(run, statuses[-1]), wrap=True)
    return FAILED if statuses[-1].status == "stuck" else 0


def _read_json(text: str, *, option: str, parse_float: Callable[[str], object]) -> object:
    try:
        return json.loads(text, parse_float=parse_float)
    except ValueError, RecursionError:
        raise ConfigError(option, text, "JSON; a text needs its quotes, as in '\"paid\"'") from None


def _summary(run: str, info: RunInfo) -> str:
    notes = [f"unread signals: {info.unread_signals}"] if info.unread_signals else []
    notes += ["cancellation requested"] if info.cancel_requested and info.status != "cancelled" else []
    status = f"{info.status} ({'; '.join(notes)})" if notes else info.status
    return f"{key_to_line(run)} is {status}: {_doing(info)}".removesuffix(": ")


def _doing(info: RunInfo) -> str:
    return info.problem or ", ".join(info.pending)


def _time(moment: datetime) -> str:
    return moment.astimezone().isoformat(" ", "seconds")


def _warn(text: str) -> None:
    print(f"swimring: warning: {escape_line(text)}", file=sys.stderr)  # noqa: T201 - stdout has only the result
