"""Outside the folders of the three families, code asks the table of kinds for a column, and never for a kind."""

import ast
import re
from pathlib import Path

import pytest

import swimring
from swimring.state import work_kinds

SOURCE = Path(swimring.__file__).parent
MAY_TEST = ("ownership/reminders/", "ownership/queues/", "ownership/sent_calls/", "state/work_kinds.py")
MAY_TEST += ("state/consumers.py",)  # the stored form of a queue, which decodes only entries with a lane
ROWS = {name for name, value in vars(work_kinds).items() if isinstance(value, work_kinds.WorkKind)}
STORED = {name: value for name, value in vars(work_kinds).items() if name.isupper() and isinstance(value, str)}
SIGNS = {*STORED, "OF_OUTBOX", "_consumed"}
"""Code may build an entry from these, or list them. It may not compare with them."""
PREDICATES = {"is_stub", "progress_of", "HandlerKind"}
SPELLED = {value for value in STORED.values() if value.startswith("swimring.")}
MAY_MATTER = re.compile("|".join([*SIGNS, *SPELLED, *PREDICATES, "work_kinds"]))


def is_sign(node):
    is_own_constant = isinstance(node, ast.Name) and node.id in SIGNS
    return is_own_constant or (isinstance(node, ast.Attribute) and node.attr in {"_consumed", "OF_OUTBOX"})


def lines_that_test_a_kind(source):
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.ImportFrom(module=str(module)) if re.search(r"state$|work_kinds$|consumers$|attempt$", module):
                is_test = any(alias.name in ROWS | PREDICATES for alias in node.names)
            case ast.Compare() | ast.MatchValue() | ast.Call(func=ast.Attribute(attr="startswith")):
                is_test = any(map(is_sign, ast.walk(node)))
            case ast.Constant(value=str(text)):
                is_test = text in SPELLED
            case _:
                is_test = False
        if is_test:
            yield node.lineno


def test_no_line_outside_the_families_tests_a_kind():
    sources = {path.relative_to(SOURCE).as_posix(): path.read_text() for path in SOURCE.rglob("*.py")}
    found = [
        f"{name}:{line}"
        for name, source in sources.items()
        if not name.startswith(MAY_TEST) and MAY_MATTER.search(source)
        for line in lines_that_test_a_kind(source)
    ]
    assert not found, "ask for a column of swimring/state/work_kinds.py, or add one"


@pytest.mark.parametrize(
    "line",
    [
        "entry.name == SEND",
        "name in owned._consumed",
        "entry.id.startswith(STUB_PREFIX)",
        "name != 'swimring.keep'",
        "from swimring.state.work_kinds import START",
        "from swimring.state import is_stub",
    ],
)
def test_such_a_line_is_found(line):
    assert MAY_MATTER.search(line)
    assert [*lines_that_test_a_kind(line)] == [1]
