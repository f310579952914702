"""PostgreSQL: a search path that a restore or a pooler has lost hides no keys, and chosen schemas stay apart."""

import json
import re
import subprocess
from contextlib import ExitStack, suppress

import psycopg
import pytest
import trio

from swimring import CallError, ConfigError, Request, Service
from swimring.errors import StorageError
from swimring.storage import open_storage
from swimring.storage.database_copy import copy_database
from tests.support.databases.fail_over import open_nodes
from tests.support.databases.postgres_server import PASSWORD, find_pooler, find_programs
from tests.support.system.command_runner import run  # noqa: F401 - a fixture
from tests.support.system.patient_doctor import patient_doctor  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

app = Service("wallets")
balances = app.own_keys(int, durable=True)


@app.on("add", once=True)
async def add(request: Request, cents: int) -> int:
    balances.of(request).state += cents
    return balances.of(request).state


async def balance_after(url, cents, **settings):
    async with open_nodes(1, app, storage=url, **settings) as (node,):
        return await node.call(add, "ada", cents)


def in_schema(url, schema):
    return f"{url}&options=-csearch_path%3D{schema}"


def errors_in(caplog):
    return [record.getMessage() for record in caplog.records if getattr(record, "event", "") == "storage.other_schema"]


class Shop:
    """A user with a database of the same name."""

    def __init__(self, postgres):
        self._postgres = postgres
        self.user = self.database = postgres.new_database()
        postgres.execute(f"CREATE USER {self.user} PASSWORD '{PASSWORD}'")
        postgres.execute(f"ALTER DATABASE {self.database} OWNER TO {self.user}")

    @property
    def url(self):
        return self._postgres.url(self.database, f"{self.user}:{PASSWORD}")

    def execute(self, statement):
        return self._postgres.execute(statement, database=self.database)

    async def fill(self, schema="swimring"):
        self.execute(f"CREATE SCHEMA {schema} AUTHORIZATION {self.user}")
        assert await balance_after(in_schema(self.url, schema), 100) == 100

    def restore(self):
        """Go on with a restored dump."""
        dump = subprocess.run([find_programs() / "pg_dump", self.url], check=True, capture_output=True).stdout
        self.database = self._postgres.new_database()
        self.execute(f"ALTER DATABASE {self.database} OWNER TO {self.user}")
        restore = [find_programs() / "psql", "-Xq1", "--set=ON_ERROR_STOP=1", "--file=-", self.url]
        subprocess.run(restore, input=dump, check=True, capture_output=True)


@pytest.fixture
def shop(postgres):
    return Shop(postgres)


@pytest.mark.parametrize(("remedy", "balance"), [(0, 100), (1, 0)])
async def test_a_node_refuses_to_serve_beside_a_restored_schema_and_both_remedies_work(shop, remedy, balance, caplog):
    await shop.fill()
    shop.restore()
    with pytest.raises(ConfigError, match="has keys in the restored schema swimring") as refusal:
        await balance_after(shop.url, 0)
    assert not shop.execute("SELECT true FROM pg_tables WHERE schemaname = 'public'")
    shop.execute(re.findall("ALTER USER .*?;", str(refusal.value))[remedy])
    assert await balance_after(shop.url, 0) == balance
    assert not errors_in(caplog)


async def test_tables_of_another_cluster_in_public_do_not_hide_a_restored_schema(shop):
    await shop.fill()
    await balance_after(shop.url, 1, cluster="other")
    shop.restore()
    with pytest.raises(ConfigError, match="restored schema"):
        await balance_after(shop.url, 0)


@pytest.mark.parametrize("past", ["never restored", "served since its restore", "restored from release 0.9"])
async def test_a_second_installation_in_public_starts_with_an_error_and_doctor_fails(shop, past, caplog, run):  # noqa: F811
    await shop.fill()
    if past == "never restored":
        shop.execute("VACUUM (FULL, FREEZE) swimring.swimring_states")
    elif past == "served since its restore":
        shop.restore()
        await balance_after(in_schema(shop.url, "swimring"), 0)
    else:
        shop.execute("DELETE FROM swimring.swimring_states WHERE service = ''")
        shop.restore()
    with pytest.raises(ConfigError, match="search_path = public"):  # its first start would create the tables
        await balance_after(shop.url, 1)
    await balance_after(in_schema(shop.url, "public"), 0)
    assert await balance_after(shop.url, 1) == 1
    async with open_nodes(1, app, storage=shop.url) as (node,):
        status, out, _ = await trio.to_thread.run_sync(run, "doctor", "--join", str(node.me.address), "--json")
    remedy = f"ALTER USER {shop.user} SET search_path = swimring, public;"
    assert [remedy in error for error in errors_in(caplog)] == [True, True]
    assert status == 1
    assert [remedy in finding["do"] for finding in json.loads(out) if finding["verdict"] == "bad"] == [True]


async def test_a_restore_into_a_side_schema_does_not_stop_the_installation_in_public(shop):
    await balance_after(shop.url, 1)
    await shop.fill("inspected")
    shop.restore()
    assert await balance_after(shop.url, 1) == 2


async def test_tenants_other_clusters_and_other_users_start_without_an_error(shop, postgres, caplog):
    await shop.fill("production")
    shop.restore()
    await shop.fill("staging")
    assert await balance_after(shop.url, 2, cluster="another") == 2
    shop.execute(f"DROP SCHEMA public CASCADE; CREATE SCHEMA public; CREATE USER {shop.user}_b PASSWORD '{PASSWORD}'")
    shop.execute(f"GRANT ALL ON SCHEMA public TO {shop.user}_b")
    assert await balance_after(postgres.url(shop.database, f"{shop.user}_b:{PASSWORD}"), 3) == 3
    assert not errors_in(caplog)


async def test_production_in_public_has_no_error_for_a_later_schema_of_staging(shop, caplog):
    await balance_after(shop.url, 1)
    await shop.fill("staging")
    assert await balance_after(shop.url, 1) == 2
    assert not errors_in(caplog)


async def test_a_locked_table_of_another_installation_stops_no_node(shop):
    await shop.fill("other")
    with psycopg.connect(shop.url) as administrator:
        administrator.execute("LOCK TABLE other.swimring_states")
        assert await balance_after(shop.url, 1) == 1


async def test_the_tables_can_move_into_a_schema_while_a_node_runs(shop):
    async with open_nodes(1, app, storage=shop.url) as (node,):
        await node.call(add, "ada", 1)
        shop.execute(f"CREATE SCHEMA moved AUTHORIZATION {shop.user}")
        shop.execute(f"ALTER USER {shop.user} SET search_path = moved, public")
        for table in "states", "storage", "records", "entries":
            shop.execute(f"ALTER TABLE swimring_{table} SET SCHEMA moved")
        with suppress(CallError):  # the first statement finds no table, and the node connects anew
            await node.call(add, "eve", 0)
        assert await node.call(add, "bob", 7) == 7


@pytest.mark.skipif(not find_pooler(), reason="needs PgBouncer")
async def test_sessions_that_a_dump_has_emptied_fail_no_call_no_start_and_no_copy(postgres, tmp_path):
    database = postgres.new_database()
    postgres.execute("CREATE SCHEMA swimring", database=database)
    postgres.execute(f"ALTER DATABASE {database} SET search_path = swimring, public")
    with postgres.pooled(database) as url:
        async with open_nodes(1, app, storage=url) as (node,):
            await node.call(add, "ada", 100)
            with ExitStack() as stack:  # open transactions, so that each gets another session of the pooler
                for _ in range(8):
                    client = stack.enter_context(psycopg.connect(url))
                    client.execute("SELECT pg_catalog.set_config('search_path', '', false)")  # as pg_dump does
            assert [await node.within(5).call(add, key, 0) for key in ("ada", "bob", "eve")] == [100, 0, 0]
        assert await balance_after(url, 0) == 100
        await copy_database(url, str(tmp_path / "copy.sqlite"))
    assert await balance_after(tmp_path / "copy.sqlite", 0) == 100


async def test_a_copy_neither_counts_nor_minds_the_rows_that_swimring_keeps_for_itself(shop):
    await shop.fill("source")
    shop.execute(f"CREATE SCHEMA target AUTHORIZATION {shop.user}")
    source, target = in_schema(shop.url, "source"), in_schema(shop.url, "target")
    async with open_nodes(1, app, storage=target):
        pass
    assert await copy_database(source, target) == {"states": 1, "records": 0}
    assert await balance_after(target, 0) == 100


@pytest.mark.parametrize("named_by", ["the user", "the user in this database", "the URL", "$user"])
async def test_a_node_creates_no_tables_while_it_may_not_use_the_schema_of_its_path(shop, named_by):
    schema = shop.user if named_by == "$user" else "swimring"
    await shop.fill(schema)
    url = in_schema(shop.url, "SwimRing,public") if named_by == "the URL" else shop.url
    if named_by == "the user":
        shop.execute(f"ALTER USER {shop.user} SET search_path = swimring, public")
    elif named_by == "the user in this database":
        shop.execute(f"ALTER USER {shop.user} IN DATABASE {shop.database} SET search_path = swimring, public")
    shop.execute(f"ALTER SCHEMA {schema} OWNER TO CURRENT_USER")  # as after a restore by the administrator
    with pytest.raises(ConfigError, match="USAGE"):
        await balance_after(url, 0)
    assert not shop.execute("SELECT true FROM pg_tables WHERE schemaname = 'public'")
    shop.execute(f"GRANT USAGE ON SCHEMA {schema} TO {shop.user}")
    assert await balance_after(url, 0) == 100


def set_path_of_all_sessions(pooled_url, path):
    with ExitStack() as stack:  # open transactions, so that each gets another session of the pooler
        for _ in range(8):
            stack.enter_context(psycopg.connect(pooled_url)).execute(f"SET search_path = {path}")


@pytest.mark.skipif(not find_pooler(), reason="needs PgBouncer")
@pytest.mark.parametrize("configured_for", ["USER CURRENT_USER IN DATABASE", "DATABASE"])
async def test_a_session_of_a_pooler_may_lead_to_a_schema_of_staging_but_not_to_public(postgres, configured_for):
    database = postgres.new_database()
    postgres.execute("CREATE SCHEMA swimring; CREATE SCHEMA staging", database=database)
    postgres.execute(f"ALTER {configured_for} {database} SET search_path = swimring, public")
    with postgres.pooled(database) as url:
        assert await balance_after(url, 100) == 100
        set_path_of_all_sessions(url, "public")
        with pytest.raises(ConfigError, match="PgBouncer"):
            await balance_after(url, 0)
        set_path_of_all_sessions(url, "staging")
        assert await balance_after(url, 1) == 1


@pytest.mark.parametrize("is_member", [False, True])
async def test_another_cluster_starts_with_the_path_of_the_database_or_the_role_of_the_owner(shop, postgres, is_member):
    await shop.fill()
    other = f"{shop.user}_b"
    shop.execute(f"CREATE USER {other} PASSWORD '{PASSWORD}'; GRANT ALL ON SCHEMA public TO {other}")
    if is_member:
        shop.execute(f"GRANT {shop.user} TO {other}; ALTER USER {shop.user} SET search_path = swimring, public")
    else:
        shop.execute(f"ALTER DATABASE {shop.database} SET search_path = swimring, public")
    assert await balance_after(postgres.url(shop.database, f"{other}:{PASSWORD}"), 1, cluster="blog") == 1


async def test_an_installation_in_public_without_a_key_restarts_beside_a_later_schema(shop):
    async with open_nodes(1, app, storage=shop.url):
        pass
    await shop.fill("staging")
    assert await balance_after(shop.url, 1) == 1


@pytest.mark.skipif(not find_pooler(), reason="needs PgBouncer")
@pytest.mark.parametrize("paths", [("public", "DEFAULT"), ("DEFAULT", "public")], ids=" and ".join)
async def test_a_node_creates_no_tables_if_only_some_sessions_of_a_pooler_lead_to_public(postgres, paths):
    database = postgres.new_database()
    postgres.execute("CREATE SCHEMA swimring", database=database)
    postgres.execute(f"ALTER USER CURRENT_USER IN DATABASE {database} SET search_path = swimring, public")
    await balance_after(postgres.url(database), 100)
    with postgres.pooled(database) as url:
        with psycopg.connect(url) as first, psycopg.connect(url) as second:  # the pooler will use them in turn
            first.execute(f"SET search_path = {paths[0]}")
            second.execute(f"SET search_path = {paths[1]}")
        with suppress(ConfigError, StorageError):
            async with open_storage(url, cluster="wallets"):
                pass
    assert not postgres.execute("SELECT true FROM pg_tables WHERE schemaname = 'public'", database=database)


async def test_a_copy_from_a_schema_into_public_is_served(shop):
    await shop.fill()
    await copy_database(in_schema(shop.url, "swimring"), shop.url)
    assert await balance_after(shop.url, 0) == 100
