"""A crash under the service of README: ``pytest examples/test_likes.py``."""

from examples.likes import app, like
from swimring.testing import SimCluster


async def test_a_crash_loses_no_like(cluster: SimCluster) -> None:
    await cluster.start(3, app)
    await cluster.settled()
    assert await cluster.running[0].node.call(like, "post-1") == 1
    cluster.owner_of("post-1").crash()
    assert await cluster.running[0].node.call(like, "post-1") == 2
