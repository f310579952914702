"""The seed chooses the faults, and a failure is reduced to those that it needs.

pytest test_random_faults.py --naive --swimring-seeds 200
pytest test_random_faults.py --naive --swimring-seed 6 --swimring-real-faults    # that seed's faults on real processes
"""

from buyers import Buyers
from shop import Shop

from swimring.testing import Cluster


async def test_random_faults_lose_nothing(cluster: Cluster, shop: Shop) -> None:
    await cluster.start(5, shop.service, beside=shop.beside)
    await cluster.settled()
    buyers = Buyers(shop, carts=4)
    async with cluster.load(buyers.buy, rate=5, check=buyers.is_there) as load:
        # No crashes: two within seconds take both copies of an item, which the repaired shop does not survive either.
        await cluster.random_faults(30, kinds=["partition", "pause", "loss"])
    assert load.lost == 0, f"{load!r}: {load.lost_numbers}"
