"""The statement that a refused deploy names deletes its own note or watermark, in each database."""

import json
import sqlite3
import subprocess
from contextlib import closing

import pymongo
import pytest

from swimring import ConfigError, Service
from swimring.codec import encode
from swimring.identity import Fence
from swimring.node import check_settings, check_storage
from swimring.ownership.durable.announcement import checksum_of
from swimring.ownership.rollout.roll_heartbeats import check_earlier_roll
from swimring.storage import Existing, Save, open_storage
from tests.support.databases.mongo_servers import ON_MONGODB, run_mongodb
from tests.support.databases.postgres_server import find_programs
from tests.support.membership.member_table import member
from tests.support.releases.namesake_logins import HOUR, Initial, logins

pytestmark = pytest.mark.slow

owned = Service("logins").own_keys(int, durable=True)


async def follow_the_remedy(where, execute):
    await delete_the_note(where, execute)
    await delete_the_watermark(where, execute)


async def delete_the_note(where, execute):
    async def refusal(cluster):
        async with open_storage(where, cluster=cluster) as storage:
            try:
                await check_earlier_roll(storage, owned, [member("old", "logins")], lambda: 0)
            except ConfigError as error:
                return str(error)
        return None

    keys = ("logins", b"ada"), ("", f"roll logins {checksum_of(owned).hex()}".encode())
    for wall_ms, cluster in enumerate(["shop", "blog"], 1_800_000_000_000):
        alike = {"fence": Fence(1, "roll"), "content": b"\x01", "age": 7_200, "may_insert": True}
        async with open_storage(where, cluster=cluster) as storage:
            await storage.save([Save(key=keys[0], sequence=1, **alike), Save(key=keys[1], sequence=wall_ms, **alike)])
    execute((await refusal("shop")).partition("run: ")[2])
    assert await refusal("shop") is None
    assert "would bring deleted keys back" in await refusal("blog")


async def delete_the_watermark(where, execute):
    predicates = [Initial("s"), Initial("t")]
    for predicate in predicates:
        predicate.__qualname__ = predicate.letter
    settings = check_settings((logins(predicates, [None] * 3)[0],), storage=where, cluster="sessions")
    lost, of_the_same_moment = b"expired logins 0123456789abcdef all", b"expired carts 0123456789abcdef"
    alike = {"sequence": 1_800_000_000_000, "content": encode([HOUR]), "may_insert": True}
    async with open_storage(where, cluster="sessions") as storage:
        await storage.save([Save(key=("logins", b"s"), fence=Fence(1, "n1"), age=2 * HOUR, **alike)])
        for key in lost, of_the_same_moment:
            await storage.save([Save(key=("", key), fence=Fence(1, "expiry"), age=HOUR, **alike)])
    with pytest.raises(ConfigError, match="OLD#NEW") as refusal:
        await check_storage(settings)
    execute(str(refusal.value).partition("run: ")[2])
    assert await check_storage(settings) is None
    async with open_storage(where, cluster="sessions") as storage:
        assert [row.key[1] for row in (await storage.scan("", Existing())).rows] == [of_the_same_moment]


async def test_in_sqlite(tmp_path):
    with closing(sqlite3.connect(tmp_path / "shop.sqlite", isolation_level=None)) as file:
        await follow_the_remedy(tmp_path / "shop.sqlite", file.execute)


async def test_in_postgresql(postgres):
    url = postgres.url(postgres.new_database())
    await follow_the_remedy(url, lambda sql: subprocess.run([find_programs() / "psql", url, "-c", sql], check=True))


@pytest.mark.parametrize("replica_set", [pytest.param("a", marks=ON_MONGODB)])
async def test_in_mongodb(replica_set):
    def execute(statement):
        wanted = json.loads(statement.removeprefix("db.swimring_states.deleteMany(").removesuffix(")"))
        with pymongo.MongoClient(url) as client:
            client.get_default_database().swimring_states.delete_many(wanted)

    with run_mongodb() as servers:
        servers.initiate(replica_set, servers.add_set(replica_set))
        url = servers.url(at=f"{replica_set}0")
        await follow_the_remedy(url, execute)
