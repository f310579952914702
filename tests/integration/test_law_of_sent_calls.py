"""The law of ``own.send`` on real processes, with each database."""

import pytest

from swimring.testing import open_real_cluster
from tests.support.databases.mongo_servers import ON_MONGODB, run_mongodb
from tests.support.databases.tcp_postgres import tcp_postgres  # noqa: F401 - a fixture
from tests.support.state.sent_transfers import check_law

pytestmark = pytest.mark.slow


@pytest.fixture(params=["sqlite", "postgresql", pytest.param("mongodb", marks=ON_MONGODB)])
def storage(request):
    if request.param == "sqlite":
        yield None  # the cluster's own file
    elif request.param == "postgresql":
        yield request.getfixturevalue("tcp_postgres").url()
    else:
        with run_mongodb() as servers:
            servers.initiate("a", servers.add_set("a"))
            yield servers.url(at="a0")


async def test_the_sum_stays_and_the_order_of_each_pair_holds(storage, seed):
    async with open_real_cluster(storage=storage, seed=seed, faults=True) as cluster:
        await check_law(cluster, rate=4, pause=2)
