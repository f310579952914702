"""The upgrade steps that programs of the previous release's manual and examples need. docs/changes.md has each."""

import ast
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(frozen=True)
class Step:
    error: str
    """A part of the error with which a program fails without the step."""
    rewrite: Callable[[str], str]
    """Takes the step in the source of one file."""


def name_the_place(source):
    """Write the former default into each declaration of states that has neither `durable` nor `replicas`."""
    former = {"own_keys": 0, "KeyValue": 1, "Sets": 1, "SortedSets": 1, "Locks": 1, "Schedule": 1}
    lines, additions = source.encode().splitlines(keepends=True), []
    for call in ast.walk(ast.parse(source)):
        if not isinstance(call, ast.Call):
            continue
        name = ast.unparse(call.func).rpartition(".")[2]
        if name in former and not {one.arg for one in call.keywords} & {"durable", "replicas", "evict", None}:
            last = (call.keywords or call.args)[-1]
            additions.append((last.end_lineno - 1, last.end_col_offset, b", replicas=%d" % former[name]))
    for row, column, text in sorted(additions, reverse=True):
        lines[row] = lines[row][:column] + text + lines[row][column:]
    return b"".join(lines).decode()


STEPS = [
    Step("say where the state is kept", name_the_place),
]
