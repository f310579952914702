"""README's first service on three real processes with PostgreSQL."""

from collections import defaultdict

import trio

from examples.likes import app, like
from swimring.testing import open_real_cluster
from tests.support.databases.tcp_postgres import tcp_postgres
from tests.support.suite.hanging import HANGS

__all__ = ["tcp_postgres"]
POSTS, FANS, LIKES = 10, 4, 10


async def test_each_like_counts_once_although_its_node_is_killed(tcp_postgres):
    answers = defaultdict(list)

    async def like_often(post):
        for _ in range(LIKES):
            answers[post].append(await other.node.call(like, post))
            if post == posts[0] and len(answers[post]) == FANS * LIKES // 2:
                owner.crash()

    with trio.fail_after(HANGS):
        async with open_real_cluster(storage=tcp_postgres.url()) as cluster:
            owner, other, _ = await cluster.start(3, app, gradual=False)
            await cluster.settled()
            posts = [post for post in map(str, range(200)) if cluster.owner_of(post) is owner][:POSTS]
            async with trio.open_nursery() as fans:
                for post in posts * FANS:
                    fans.start_soon(like_often, post)
            assert owner not in cluster.running
    assert [sorted(counts) for counts in answers.values()] == [list(range(1, FANS * LIKES + 1))] * POSTS
