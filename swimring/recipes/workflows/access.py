"""Keeps a web client from seeing the workflow runs of other users.

The web server adds to each request what it knows about the client, such as ``{"user": "ann"}``. That map is called
``given``, and its values are *wire values*: plain data, in which an object is a map. Whose run it is follows from them:

- If the workflow has a parameter for each name in ``given``, the run's arguments must equal those values.
- Otherwise, if a web client has started the run, ``given`` must equal the values that this client had, which the run
stores as its ``starter``.
- Otherwise the parameters that the workflow does have must match. If it has none of them, access is refused.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TypeAlias

from swimring import Request, Serializer, SwimringError

from .errors import NoSuchRun
from .operations.signatures import signature_of
from .run_state import RunState

Given: TypeAlias = dict[str, Any] | None
"""The values of ``given`` as wire values; empty for routes without ``given``, and None for nodes and clients."""

_ANY: Final = Serializer[Any](Any)
_BY_NAME: Final = Serializer(dict[str, bytes])


def dump_given(given: Given) -> bytes:
    """Return the ``starter`` to store in a new run. It has the values themselves."""
    if not given:
        return b""
    # A hash of them would no longer match after a deploy has changed their classes.
    return _BY_NAME.dump({name: _ANY.dump(value) for name, value in given.items()})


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
    if state is not None and state.exists:
        is_of_workflow = workflow in {"", state.workflow}
        if is_of_workflow and (not given or _belongs_to(state, given, functions)):
            return state
    of_workflow = f" of {workflow}" if workflow else ""
    raise NoSuchRun(f"there is no run {request.key!r}{of_workflow}")


def _belongs_to(state: RunState, given: dict[str, Any], functions: Mapping[str, Callable[..., Any]]) -> bool:
    parameters = given.keys() & state.arguments.keys()
    # A workflow that takes only the tenant must not open a user's run to the other users of that tenant.
    starter_has_more = bool(state.starter) and parameters != given.keys()
    try:
        if parameters and not starter_has_more:
            function = functions[state.workflow]
            return all(_is_same(name, state.arguments[name], given[name], [function]) for name in parameters)
        return _is_starter(state, given, functions.values())
    except KeyError, SwimringError:  # this program lacks the workflow, or cannot read the argument
        return False


def _is_starter(state: RunState, given: dict[str, Any], functions: Iterable[Callable[..., Any]]) -> bool:
    starter = _BY_NAME.load(state.starter) if state.starter else {}
    if starter.keys() != given.keys():
        return False
    for name, stored in starter.items():
        # A new version of the value's class may encode it differently. Then compare the decoded values, by the
        # annotation of any workflow that has a parameter of this name.
        if stored != _ANY.dump(given[name]) and not _is_same(name, stored, given[name], functions):
            return False
    return True


def _is_same(name: str, stored: bytes, value: Any, functions: Iterable[Callable[..., Any]]) -> bool:
    """Return whether ``stored`` and the wire ``value`` are equal for each of the ``functions`` that takes ``name``."""
    takers = [signature for signature in map(signature_of, functions) if name in signature.hints]
    if not takers:
        return False
    return all(taker.load({name: stored}) == taker.load({name: _ANY.dump(value)}) for taker in takers)
