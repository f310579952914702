"""The two ways in which copies travel."""

import pytest

from tests.support.state.slow_transfers import shrink_parcels


@pytest.fixture(params=["one by one", "in parcels"])
def both_ways(request, monkeypatch):
    """Run a test whose few keys travel one by one, and again with parcels so small that they take these keys."""
    if request.param == "in parcels":
        shrink_parcels(monkeypatch)
