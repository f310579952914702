"""A test that takes both ``cluster`` and ``seed`` runs its cluster under that seed, so that ``--seeds N`` sweeps it.

Such a test gets a picture when it fails, and the reduction of its random faults.
"""

from __future__ import annotations

from swimring.testing.pytest_plugin.cluster_tests import SEED


def pytest_itemcollected(item):
    if hasattr(item, "callspec") and "seed" in item.callspec.params:
        item.stash[SEED] = item.callspec.params["seed"]
