"""A real node for each file that asks for one, and the event loops of asyncio."""

from functools import partial

import pytest

from tests.support.calls.client_lab import LOOPS, open_lab, run_on


@pytest.fixture(scope="module")
def lab():
    with open_lab() as address:
        yield address


@pytest.fixture(params=LOOPS)
def run_asyncio(request):
    return partial(run_on, request.param)
