"""The text and the arguments of a declared error for web clients: only what its class declares and does not exclude."""

from __future__ import annotations

import inspect
from functools import cache
from typing import TYPE_CHECKING, Any

from swimring.codec import NOTES, RESULT, WEB_RESULT, compile_validator, decode, is_excluded, json_form, struct_type
from swimring.service import argument_hints, arguments_as_base

from .contract_routes import without_extra_fields

if TYPE_CHECKING:
    from collections.abc import Callable

    from swimring.errors import HandlerFailed


def show_error(error: BaseException, failed: HandlerFailed) -> tuple[str, object]:
    """Return the text and the arguments of an error that was raised as itself, with ``failed`` as its cause."""
    assert failed.declared is not None
    kind: type = type(error)
    if (of_base := arguments_as_base(failed, kind)) is not None:
        # The text and the `args` may list the fields of a subclass, which are not declared here.
        shown = _reader(kind)(decode(of_base))
        return kind.__name__, json_form(shown) if isinstance(shown, dict) else []
    own = decode(failed.declared[1])
    shown = _reader(kind)(own)
    if not isinstance(own, dict):
        return str(error), json_form(shown)
    withheld = [name for name, item in own.items() if _has_more({name: item}, shown)]
    return kind.__name__ if _may_list(error, failed, withheld) else str(error), json_form(shown)


def _may_list(error: BaseException, failed: HandlerFailed, names: list[str]) -> bool:
    """Return whether the text of an error may show one of the arguments with these names."""
    if str(error) is failed.message:  # a contract's copy returns the service's text, which may list any of them
        return bool(names)
    if inspect.isfunction(type(error).__str__):  # this program has chosen the text
        return False
    return any(one is getattr(error, name) for name in names if hasattr(error, name) for one in error.args)


def _has_more(sent: object, shown: object) -> bool:
    """Return whether a wire value has fields that ``shown`` lacks, at any depth."""
    if isinstance(sent, dict) and isinstance(shown, dict):
        return any(name not in shown or _has_more(sent[name], shown[name]) for name in sent.keys() - NOTES)
    if isinstance(sent, list) and isinstance(shown, list):
        return len(sent) > len(shown) or any(map(_has_more, sent, shown))
    return False


@cache
def _reader(kind: type) -> Callable[[Any], Any]:
    """Return a function from the arguments that a node has sent to those that a web client gets."""
    if struct_type(kind, kind.__name__) is not None:
        return _reader_of_value(kind)
    hints = argument_hints(kind)
    if hints is None:
        return list
    readers = {name: _reader_of_value(hint) for name, hint in hints.items() if not is_excluded(hint)}
    return lambda wire: {name: read(wire[name]) for name, read in readers.items() if name in wire}


def _reader_of_value(hint: object) -> Callable[[Any], Any]:
    load = compile_validator(hint, form=RESULT).load
    dump = without_extra_fields(compile_validator(hint, form=WEB_RESULT).dump, hint)
    return lambda wire: dump(load(wire))
