"""The upgrade steps that programs of the previous release's manual and examples need. docs/changes.md has each."""

import ast
import re
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class Step:
    error: str
    """A part of the error with which a program fails without the step."""
    rewrite: Callable[[str], str]
    """Takes the step in the source of one file."""


def say_once_in_handlers(source):
    """With False, a handler does what it did in the previous release."""
    return re.sub(r'(?m)^( *@[\w.]+\.on\("[^"]+")\)$', r"\1, once=False)", source)


def say_once_in_consumers(source):
    return re.sub(r"(@[\w.]+\.consume\()(?!.*once=)", r"\1once=False, ", source)


def say_any_key(source):
    """Add ``any_key=True`` to each route whose key is not given."""
    lines = source.encode().splitlines(keepends=True)
    calls = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)]
    for call in calls:
        if ast.unparse(call.func) in {"asgi.route", "asgi.routes"} and "'key':" not in ast.unparse(call):
            last = [*call.args, *call.keywords][-1]
            line, end = lines[last.end_lineno - 1], last.end_col_offset
            lines[last.end_lineno - 1] = line[:end] + b", any_key=True" + line[end:]
    return b"".join(lines).decode()


def allow_longer_pauses(source):
    """In the tests of the webhooks, wait a fifth longer for retries."""
    if "hooks.RETRY" not in source:
        return source
    return re.sub(r"trio\.sleep\((300|sum\(hooks\.RETRY\))", r"trio.sleep(1.2 * \1", source)


STEPS: list[Step] = [
    Step("a handler that can change its key", say_once_in_handlers),
    Step("say consume(once=False)", say_once_in_consumers),
    Step("that each client may choose any", say_any_key),
    Step("= is_log(", allow_longer_pauses),
]
