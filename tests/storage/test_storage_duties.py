"""A node is whole, or has ended: the law of tests/simulation/mistakes/test_every_duty.py, for the real databases."""

from __future__ import annotations

import pytest
import trio

from swimring import Request, Service, open_node
from swimring._internal.nested_errors import linked_errors
from tests.support.databases.mongo_servers import ON_MONGODB, run_mongodb
from tests.support.simulation.task_failures import BugError, Victim, failures_of
from tests.support.suite.hanging import HANGS

pytestmark = [pytest.mark.slow, pytest.mark.crashes_on_purpose]

app = Service("counters")
app.own_keys(int, durable=True)


@app.on("add", once=False)
async def add(request: Request) -> None:
    request.own.state += 1
    await request.own.checkpoint()


@pytest.fixture
def sqlite_url(tmp_path):
    return tmp_path / "counters.sqlite"


@pytest.fixture
def postgres_url(postgres):
    return postgres.url(postgres.new_database())


@pytest.fixture
def mongodb_url():
    with run_mongodb() as servers:
        servers.initiate("a", servers.add_set("a"))
        yield servers.url(at="a0")


async def break_storage(url, failure=None):
    """Return the ways to break the tasks of the storage, and check that ``failure`` ends the node."""
    victim = Victim()
    with trio.fail_after(HANGS):
        async with trio.open_nursery() as nursery:
            await nursery.start(victim.run, open_node(app, listen="127.0.0.1:0", join=[], storage=url))
            await victim.node.call(add, "key")
            failures = {way: fail for way, fail in failures_of(victim.root).items() if "/storage/storage" in way}
            if failure is None:
                nursery.cancel_scope.cancel()
            else:
                await failures[failure]()
    if failure is not None:
        assert victim.error is not None, f"{failure}: the node has ended in silence"
        if failure.endswith("raises"):
            assert any(isinstance(error, BugError) for error in linked_errors(victim.error)), failure
    return sorted(failures)


@pytest.mark.parametrize(
    "database", ["sqlite_url", "postgres_url", pytest.param("mongodb_url", marks=[*ON_MONGODB, pytest.mark.release])]
)
def test_a_task_of_the_storage_that_fails_ends_its_node(database, request):
    url = request.getfixturevalue(database)
    failures = trio.run(break_storage, url)
    assert failures
    for failure in failures:
        trio.run(break_storage, url, failure)
