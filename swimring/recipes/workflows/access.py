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
    from collections.abc import Callable, Iterable, Mapping

    from swimring import Request

    from .run_state import RunState

Given: TypeAlias = dict[str, Any] | None
"""The values of ``given`` as wire values; None for nodes, clients, and routes without ``given``."""

_ANY: Final = Serializer[Any](Any)
_BY_NAME: Final = Serializer(dict[str, bytes])


def dump_given(given: Given) -> bytes:
    """Return what a run stores about the web client that starts it. A digest would not survive an upgrade."""
    return _BY_NAME.dump({name: _ANY.dump(value) for name, value in given.items()}) if given else b""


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
    try:
        # A workflow that takes only the tenant must not open a user's run to the other users of that tenant.
        if names and not (state.starter and names != given.keys()):
            return all(
                _is_same(name, state.arguments[name], given[name], [functions[state.workflow]]) for name in names
            )
        starter = _BY_NAME.load(state.starter) if state.starter else {}
        return starter.keys() == given.keys() and all(
            raw == _ANY.dump(given[name]) or _is_same(name, raw, given[name], functions.values())
            for name, raw in starter.items()
        )
    except (KeyError, SwimringError):  # this program lacks the workflow, or cannot read the argument
        return False


def _is_same(name: str, stored: bytes, value: Any, functions: Iterable[Callable[..., Any]]) -> bool:
    """Return whether ``stored`` and the wire ``value`` are equal for each of the ``functions`` that takes ``name``."""
    takers = [one for one in map(signature_of, functions) if name in one.hints]
    return bool(takers) and all(one.load({name: stored}) == one.load({name: _ANY.dump(value)}) for one in takers)
