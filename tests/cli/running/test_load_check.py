"""Which errors of the module of ``--web`` keep ``swimring dev`` from reloading."""

import sys

import pytest

from swimring.cli.running.load_check import _check_rest

MISTAKES = ["(", "import nowhere_at_all", "wbe", "open('missing.html')", "raise RuntimeError", "web = 5"]
CONFLICTS = [
    "raise BlockingIOError",
    "raise RuntimeError('in use') from BlockingIOError()",
    "import sqlite3; raise sqlite3.OperationalError('database is locked')",
    "raise SystemExit('it runs already')",
]


@pytest.mark.parametrize("source", MISTAKES + CONFLICTS)
def test_a_lock_that_the_only_node_holds_stops_no_reload_but_a_mistake_does(source, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path.copy())
    (tmp_path / "checked_pages.py").write_text(source)
    target = f"{tmp_path}/checked_pages.py:web"
    try:
        assert bool(_check_rest(target, target, is_shared=False)) == (source in MISTAKES)
        assert _check_rest(target, target, is_shared=True)
    finally:
        sys.modules.pop("checked_pages", None)
