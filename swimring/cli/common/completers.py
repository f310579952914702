"""Tab completion for arguments that name a member or a service.

The names exist only in the running cluster. So when the user presses Tab, the shell starts ``swimring``, which connects
as a client and lists them. A command gets this by annotating its parameter with one of the types at the end.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Annotated, Any, Final

from cyclopts import Parameter
lazy from cyclopts.completion import CompletionContext

from swimring.admin.options.client_options import ClientOptions, Tls
from swimring.errors import SwimringError
lazy from swimring.client import Mesh

lazy from .client import run_with_client

_WITHIN: Final = 1.5
"""Seconds that the shell waits for names. Without an answer it offers none."""
_PLAIN: Final = ("cluster", "join", "secret", "secret_file", "encrypt")
_TLS: Final = ("tls_cert", "tls_key", "tls_ca", "tls_check_host")
"""The options that are needed to connect, and that the user may have typed already."""


def member_names(context: CompletionContext) -> dict[str, str]:
    """Return the active members, each with its address."""
    return _query(
        context, lambda mesh: {member.name: str(member.address) for member in mesh.members if member.status.active}
    )


def service_names(context: CompletionContext) -> dict[str, str]:
    """Return the services of the cluster."""
    return _query(context, lambda mesh: dict.fromkeys(mesh.services, "service"))


def _query(context: CompletionContext, names: Callable[[Mesh], dict[str, str]]) -> dict[str, str]:
    """Connect with the options on the command line, the environment and the file, and return `names`."""
    options = ClientOptions(**_typed(context, _PLAIN), tls=Tls(**_typed(context, _TLS)), within=_WITHIN)
    found: dict[str, str] = {}

    async def collect(mesh: Mesh) -> None:
        found.update(names(mesh))

    with suppress(SwimringError, PermissionError):
        run_with_client(collect, options)
    return found


def _typed(context: CompletionContext, names: tuple[str, ...]) -> dict[str, Any]:
    """Return those of the options ``names`` that are on the command line so far."""
    typed = {}
    for name in names:
        argument = context.get(f"--{name.replace('_', '-')}")
        if argument is not None and argument.provided and argument.value is not None:
            typed[name] = argument.value
    return typed


MemberName = Annotated[str, Parameter(help="Name of the node, as in `swimring members`.", completer=member_names)]
ServiceName = Annotated[str, Parameter(help="The service, such as hello.", completer=service_names)]
ServiceOption = Annotated[
    str | None,
    Parameter(help="The service whose ring is used. Needed only if there are several.", completer=service_names),
]
