"""Which tests README's command leaves out: those marked ``slow``, and those in the folders of `SLOW_FOLDERS`.

In such a folder, the mark ``quick`` brings a file or a test back. Importing the other files there would take longer
than many packages' tests, so ``-m "not slow"`` does not collect them.
"""

from __future__ import annotations

from pathlib import Path

TESTS = Path(__file__).parents[2]
SLOW_FOLDERS = frozenset({
    "admin", "asgi", "compatibility", "contracts", "dashboard", "fuzz", "gossip", "house", "integration", "node",
    "observe", "ownership", "recipes", "simulation", "storage", "testing", "typing",
})  # fmt: skip
"""The folders in which most tests start whole nodes, processes or servers."""


def in_slow_folder(path: Path) -> bool:
    return path.is_relative_to(TESTS) and path.relative_to(TESTS).parts[0] in SLOW_FOLDERS


def has_only_slow_tests(path: Path) -> bool:
    """Return whether ``path`` is a file of tests that are all slow by their folder, without importing it."""
    return path.match("test_*.py") and in_slow_folder(path) and "pytest.mark.quick" not in path.read_text("utf-8")
