"""The manual generates its lists of public names and log events, so only this file notices that one has changed.

If a change is meant, edit the text file. A name that goes needs an upgrade step in docs/changes.md.
"""

import runpy
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
DOCS = HERE.parents[1] / "docs"


def test_the_public_names_are_the_promised_ones():
    by_module = runpy.run_path(str(DOCS / "public_names.py"))["names_by_module"]()
    found = {f"{module}.{name}" for module, names in by_module.items() for name in names}
    assert found == set((HERE / "promised_names.txt").read_text().split())


def test_the_log_events_are_the_promised_ones():
    found = runpy.run_path(str(DOCS / "generated_tables.py"))["log_events"]()
    assert set(found) == set((HERE / "promised_events.txt").read_text().split())
