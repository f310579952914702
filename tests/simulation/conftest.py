"""A test that takes both ``cluster`` and ``seed`` runs its cluster under that seed, so that ``--seeds N`` sweeps it.

Such a test gets a picture when it fails, and the reduction of its random faults.
"""

from __future__ import annotations

from swimring.testing import plugin


def pytest_itemcollected(item):
    if hasattr(item, "callspec") and "seed" in item.callspec.params:
        item.stash[plugin._SEED] = item.callspec.params["seed"]
