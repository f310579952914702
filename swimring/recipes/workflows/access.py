"""Which runs a web client may see: those of the user that ``given`` of `swimring.asgi.routes` names.

If ``given`` fills parameters of the workflow, those arguments say whose run it is, however the run was started. If it
has further values, a run that a web client has started belongs to all values with which that client has started it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypeAlias

from swimring import Serializer, SwimringError

from .errors import NoSuchRun
from .signatures import signature_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from swimring import Request

    from .run_state import RunState

Given: TypeAlias = dict[str, Any] | None
"""The values of ``given`` as wire values; None for nodes, clients, and routes without ``given``."""

_ANY: Final = Serializer[Any](Any)


def digest_given(given: Given) -> bytes:
    """Return what a run stores about the web client that starts it."""
    return _ANY.digest(given) if given else b""


def check_access(
    request: Request,
    state: RunState | None,
    given: Given,
    functions: Mapping[str, Callable[..., Any]],
    *,
    workflow: str = "",
) -> RunState:
    """Return ``state`` if it is that of a run, of ``workflow`` if one is named, that the caller may see.

    Raises:
        NoSuchRun: it is not. The error is the same for the run of another user, so that it reveals nothing.
    """
    is_run = state is not None and state.workflow and workflow in {"", state.workflow}
    if state is None or not is_run or (given and not _belongs_to(state, given, functions)):
        raise NoSuchRun(f"there is no run {request.key!r}" + (f" of {workflow}" if workflow else ""))
    return state


def _belongs_to(state: RunState, given: dict[str, Any], functions: Mapping[str, Callable[..., Any]]) -> bool:
    names = given.keys() & state.arguments.keys()
    # A workflow that takes only the tenant must not open a user's run to the other users of that tenant.
    if not names or (state.starter and names != given.keys()):
        return state.starter == digest_given(given)
    try:
        signature = signature_of(functions[state.workflow])
        stored = signature.load({name: state.arguments[name] for name in names})
        return stored == signature.load({name: _ANY.dump(given[name]) for name in names})
    except (KeyError, SwimringError):  # this program lacks the workflow, or cannot read the argument
        return False
