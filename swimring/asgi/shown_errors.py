"""The text and the arguments of a declared error for web clients: only what its class declares and does not exclude."""

from __future__ import annotations

import inspect
from functools import cache
from typing import TYPE_CHECKING, Any

from swimring.codec import (
    RESULT,
    WEB_RESULT,
    compile_validator,
    decode,
    is_excluded,
    json_form,
    may_withhold,
    struct_type,
)
from swimring.service import CONTRACTS, argument_hints, arguments_as_base

from .contract_routes import without_extra_fields

if TYPE_CHECKING:
    from collections.abc import Callable

    from swimring.errors import HandlerFailed


def show_error(error: BaseException, failed: HandlerFailed) -> tuple[str, object]:
    """Return the text and the arguments of an error that was raised as itself, with ``failed`` as its cause."""
    assert failed.declared is not None
    kind: type = type(error)
    own = decode(failed.declared[1])
    of_base = arguments_as_base(failed, kind)
    arguments = own if of_base is None else decode(of_base)
    if of_base is not None and isinstance(own, dict):
        # The text and the `args` may list the fields of a subclass, which are not declared here.
        return kind.__name__, json_form(_reader(kind)(arguments)) if isinstance(arguments, dict) else []
    return kind.__name__ if _lists_withheld(error) else str(error), json_form(_reader(kind)(arguments))


def _lists_withheld(error: BaseException) -> bool:
    """Return whether the text of an error may show excluded fields, since they are in its ``args``."""
    kind: type = type(error)
    is_copy = any(kind in contract.errors.declared for contract in CONTRACTS)
    if inspect.isfunction(kind.__str__) and not is_copy:  # the program has chosen the text
        return False
    return any(one is getattr(error, name, None) for name in _withholding(kind) for one in error.args)


@cache
def _withholding(kind: type) -> list[str]:
    return [name for name, hint in (argument_hints(kind) or {}).items() if may_withhold(hint)]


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
