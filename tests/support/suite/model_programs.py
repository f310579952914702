"""A plugin of pytest: recipes, templates and examples cause none of the warnings about likely mistakes.

In this suite it watches their tests. A run with ``-p`` watches all tests.
"""

import logging
from pathlib import Path

import pytest

EVENTS = {"state.cannot_begin"}
_SUITE = Path(__file__).parents[2]
_WATCHED = ("recipes/", "simulation/workflows/", "example")


class _Warnings(logging.Handler):
    def __init__(self):
        super().__init__()
        self.found = []

    def emit(self, record):
        if getattr(record, "event", "") in EVENTS:
            self.found.append(record.getMessage())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    if item.path.is_relative_to(_SUITE) and not any(part in str(item.path.relative_to(_SUITE)) for part in _WATCHED):
        return (yield)
    warnings = _Warnings()
    logging.getLogger("swimring").addHandler(warnings)
    try:
        result = yield
    finally:
        logging.getLogger("swimring").removeHandler(warnings)
    assert not warnings.found
    return result
