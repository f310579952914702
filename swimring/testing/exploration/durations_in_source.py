"""Tell from the user's source whether a read of the clock may go into a duration, or is only stored and compared.

An exploration sets a clock back a little, to see whether two timestamps then sort wrongly. That would also shorten a
duration, and fail the test of a correct token bucket. The outcome of the test cannot tell these two cases apart, so the
source is searched for arithmetic. In doubt the answer is "a duration".

`calculates_durations` is cheap, sees one file, and leaves trials out. After a failed trial, `ArithmeticWatch` sees each
function that the program runs, in any file, and turns the failure into a warning.
"""

import ast
import functools
import linecache
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import CodeType, FrameType

from swimring.testing.world.runtime.call_sites import Origin, origin_of
from swimring.testing.world.runtime.task_gate import current_host
lazy from swimring.testing.world.runtime.fault_points import Lines


class ArithmeticWatch:
    """Collects the functions of the user that hosts run, and notices if one of them calls a library."""

    def __init__(self) -> None:
        """Begin without functions."""
        self._of_user: set[CodeType] = set()
        self._has_blind_spot = False

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Watch the calls of this thread within the block."""
        if sys.getprofile() is not None:  # the user's profiler could not be put back
            self._has_blind_spot = True
            yield
            return
        sys.setprofile(self._note)
        try:
            yield
        finally:
            sys.setprofile(None)

    @property
    def may_calculate_durations(self) -> bool:
        """Whether one of the user's functions does arithmetic with times, or a library may do so for it."""
        if self._has_blind_spot:
            return True
        return any(_reaches_arithmetic(code.co_filename, code.co_name) for code in self._of_user)

    def _note(self, frame: FrameType, event: str, _argument: object) -> None:
        if event != "call":
            return
        origin = origin_of(frame.f_code.co_filename)
        if origin is Origin.USER and current_host() is not None:
            self._of_user.add(frame.f_code)
        elif origin is Origin.LIBRARY and frame.f_back is not None and frame.f_back.f_code in self._of_user:
            self._has_blind_spot = True


def calculates_durations(lines: Lines) -> bool:
    """Return whether a function of ``lines``, or one of its file that it calls in turn, does arithmetic with times."""
    return any(_reaches_arithmetic(code.co_filename, code.co_name) for code, _ in lines)


@functools.lru_cache(maxsize=256)
def _reaches_arithmetic(file: str, function: str) -> bool:
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:  # the file was edited after its import
        return True
    definitions: dict[str, list[ast.AST]] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            definitions.setdefault(node.name, []).append(node)
        elif isinstance(node, ast.Lambda):
            definitions.setdefault("<lambda>", []).append(node)
    if function not in definitions:  # such as a comprehension, whose caller is asked about, too
        return False

    reached = [function]
    for name in reached:  # grows meanwhile
        for definition in definitions[name]:
            for node in ast.walk(definition):
                if _is_arithmetic(node):
                    return True
                callee = _name_of_callee(node)
                if callee in definitions and callee not in reached:
                    reached.append(callee)
    return False


def _is_arithmetic(node: ast.AST) -> bool:
    """Return whether ``node`` looks like ``now - began``, or like ``now < began + limit`` in one or two steps."""
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef():
            parts = {type(part) for part in ast.walk(node)}
            return ast.Add in parts and not parts.isdisjoint({ast.Lt, ast.LtE, ast.Gt, ast.GtE})
        case ast.BinOp(op=ast.Sub(), right=right) | ast.AugAssign(op=ast.Sub(), value=right):
            return not isinstance(right, ast.Constant)
        case ast.Compare(left=left, comparators=others):
            return any(isinstance(side, ast.BinOp) for side in (left, *others))
    return False


def _name_of_callee(node: ast.AST) -> str:
    match node:
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)):
            return name
    return ""
