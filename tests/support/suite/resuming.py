"""The plugin by which a long step of the release check resumes: ``-p tests.support.suite.resuming --passed=FILE``.

FILE lists the tests that have passed. A later run leaves them out, unless the file with their source has changed. It
also keeps each failure, so that a test which passes only at its second try is not forgotten.

This module imports nothing of the project, because the tests of the last release load it too.
"""

import zlib
from functools import cache
from pathlib import Path

import pytest

_HAS_PASSED = pytest.StashKey[bool]()


def pytest_addoption(parser):
    parser.addoption("--passed", type=Path, help="the list of the tests that have passed in earlier runs")


@pytest.hookimpl(trylast=True)  # after xdist has added the groups to the ids
def pytest_collection_modifyitems(config, items):
    config.option.passed.touch()
    passed = set(config.option.passed.read_text().splitlines())
    left = [item for item in items if _line_of(item) not in passed]
    left = left or items[:1]  # a run without any test would fail
    config.hook.pytest_deselected(items=list(set(items) - set(left)))
    items[:] = left


@pytest.hookimpl(wrapper=True, tryfirst=True)  # the outermost wrapper sees the final outcome
def pytest_runtest_makereport(item):
    report = yield
    item.stash[_HAS_PASSED] = item.stash.get(_HAS_PASSED, True) and report.passed
    if report.failed:
        _append(item.config, f"FAILED {item.nodeid!a}")
    elif report.when == "teardown" and item.stash[_HAS_PASSED]:
        _append(item.config, _line_of(item))
    return report


def _append(config, line):
    with config.option.passed.open("a") as file:
        file.write(f"{line}\n")


def _line_of(item):
    return f"{_digest_of(item.path):08x} {item.nodeid!a}"


@cache
def _digest_of(path):
    return zlib.crc32(path.read_bytes())
