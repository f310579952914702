"""Finds out what a handler uses of its own key, and whether it waits for anything else.

The bytecode is read, since a function may have no source. One pass follows what each instruction leaves on the stack
(*abstract interpretation*). A wait is the key's own only if its receiver is ``request.own``, ``keys.of(...)`` for an
`OwnedKeys`, `Records` or `KeyValue`, a variable that holds one of those, or a variable named ``own``. So the ``send``
of a channel is not taken for that of the key. In doubt, the handler waits for others.
"""

import dis
import inspect
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from types import FunctionType, MethodType
from typing import Any, Final


class _Known(Enum):
    """A value that exists only while the handler runs. Any other is the object itself, or None if it is unknown."""

    REQUEST = auto()
    OF = auto()
    """The method ``keys.of``."""
    RECORDS_OF = auto()
    OWN = auto()
    RECORDS = auto()
    OWN_METHOD = auto()
    OWN_CALL = auto()
    """The result of an `OWN_METHOD`."""


_CHANGES: Final = {
    (_Known.OWN, "state"),
    (_Known.OWN, "send"),
    (_Known.RECORDS, "append"),
    (_Known.RECORDS, "put"),
    (_Known.RECORDS, "delete"),
}


def waits_for_others(function: object) -> bool:
    """Return whether the handler ``function`` awaits anything but methods of its own key."""
    if not isinstance(function.__func__ if isinstance(function, MethodType) else function, FunctionType):
        return True
    return any(_begins_wait(step) and top is not _Known.OWN_CALL for step, top in _follow(function))


def takes_block(function: object) -> bool:
    """Return whether the handler ``function`` names ``own.turn``. Its helpers are not read."""
    return (_Known.OWN, "turn") in _uses(function)


def can_change_key(function: object) -> bool:
    """Return whether the handler ``function`` names ``own.state``, edits records or sends. Its helpers are not read."""
    return not _CHANGES.isdisjoint(_uses(function))


def _uses(function: object) -> set[tuple[_Known, str]]:
    steps = _follow(function)
    return {(top, step.argval) for step, top in steps if type(top) is _Known and step.opname.endswith("_ATTR")}


def _follow(function: object) -> Iterator[tuple[dis.Instruction, object]]:
    """Yield each instruction of a handler, with the top of the stack before it."""
    bound = []
    if isinstance(function, MethodType):
        bound = [function.__self__]
        function = function.__func__
    if not isinstance(function, FunctionType):
        return
    variables = dict(zip(function.__code__.co_varnames, [*bound, _Known.REQUEST], strict=False))
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # it has no value yet
            variables[name] = cell.cell_contents

    stack: list[Any] = []
    stacks_after_jumps: dict[int, list[Any]] = {}
    for step in dis.get_instructions(function):
        stack = stacks_after_jumps.pop(step.offset, stack)
        yield step, _peek(stack)
        if step.jump_target is not None:
            stacks_after_jumps[step.jump_target] = _after(stack, dis.stack_effect(step.opcode, step.arg, jump=True), [])
        if step.opname != "EXTENDED_ARG":
            effect = dis.stack_effect(step.opcode, step.arg, jump=False)
            stack = _after(stack, effect, _results(step, effect, stack, variables, function.__globals__))


def _begins_wait(step: dis.Instruction) -> bool:
    """Return whether the top of the stack is the subject of an ``await``, ``async for`` or ``async with``."""
    if step.opname == "GET_AWAITABLE":
        return not step.arg  # with an argument, it belongs to ``async with``
    return step.opname == "GET_ANEXT" or (step.opname, step.argrepr) == ("LOAD_SPECIAL", "__aexit__")


def _results(
    step: dis.Instruction, effect: int, stack: list[Any], variables: dict[str, Any], module: dict[str, Any]
) -> list[Any]:
    """Return the values that ``step`` leaves on the stack, as far as they are known, and note what it stores."""
    names = list(step.argval) if isinstance(step.argval, tuple) else [step.argval]  # two instructions may be merged
    if step.opname.startswith(("STORE_FAST", "STORE_DEREF")):
        for depth in range(1, step.opname.count("STORE") + 1):
            stored, value = names.pop(0), _peek(stack, depth)
            if variables.setdefault(stored, value) is not value:
                variables[stored] = None
    if "LOAD_FAST" in step.opname or step.opname == "LOAD_DEREF":
        return [_Known.OWN if name == "own" else variables.get(name) for name in names]
    match step.opname:
        case "LOAD_GLOBAL":  # before a call, this instruction and the next push a second value
            return [module.get(step.argval), *[None] * (effect - 1)]
        case "LOAD_ATTR":
            return [_attribute(_peek(stack), step.argval), *[None] * effect]
        case "COPY":
            return [_peek(stack, step.argval)]
        case "CALL" | "CALL_KW" | "CALL_FUNCTION_EX":
            callee = _peek(stack, 1 - effect)
            if callee is _Known.OF:
                return [_Known.OWN]
            if callee is _Known.RECORDS_OF:
                return [_Known.RECORDS]
            if callee is _Known.OWN_METHOD:
                return [_Known.OWN_CALL]
    return []


def _attribute(value: object, name: str) -> object:
    if value is _Known.OWN or value is _Known.RECORDS:
        return _Known.OWN_METHOD
    if value is _Known.REQUEST and name == "own":
        return _Known.OWN
    if name == "of" and hasattr(type(value), "_of_wraps_own"):  # it returns the key, or a recipe's handle of the key
        return _Known.OF
    if name == "of" and hasattr(type(value), "_of_wraps_records"):
        return _Known.RECORDS_OF
    return inspect.getattr_static(value, name, None)  # runs no code of the program


def _peek(stack: list[Any], depth: int = 1) -> object:
    """Return a value of the stack, whose top has depth 1. A handler of exceptions begins with unknown values."""
    return stack[-depth] if depth <= len(stack) else None


def _after(stack: list[Any], effect: int, results: list[Any]) -> list[Any]:
    """Return the stack that has grown by ``effect`` and ends with ``results``. Without any, its top is unknown."""
    results = results or [None] * max(effect, 1)
    return stack[: max(len(stack) + effect - len(results), 0)] + results
