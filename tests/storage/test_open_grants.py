"""PostgreSQL: roles that can read the states although no administrator has named them."""

import json
import re
from functools import partial

import pytest
import trio

from swimring import Service
from tests.support.databases.fail_over import open_nodes
from tests.support.databases.postgres_server import PASSWORD
from tests.support.suite.page_files import DOCS, blocks_of
from tests.support.system.command_runner import run  # noqa: F401 - a fixture
from tests.support.system.patient_doctor import patient_doctor  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

app = Service("users")
app.own_keys(int, durable=True, find_by=["real"])


@pytest.fixture
def database(postgres):
    return postgres.new_database()


@pytest.fixture
def execute(postgres, database):
    return partial(postgres.execute, database=database)


def warnings_in(caplog):
    return [one.getMessage() for one in caplog.records if getattr(one, "event", "") == "storage.granted"]


async def test_the_start_names_a_role_of_default_privileges_and_its_revoke_works(postgres, database, execute, caplog):
    role = f"Anon of {database}"
    execute(f'CREATE ROLE "{role}"; ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO "{role}"')
    readable = (
        f"SELECT relname FROM pg_class WHERE relname ~ '^swimring' AND has_table_privilege('{role}', oid, 'SELECT')"
    )
    async with open_nodes(1, app, storage=postgres.url(database)):
        (line,) = warnings_in(caplog)
    assert ("swimring_fields",) in execute(readable)
    execute(re.search("REVOKE .*;", line)[0])
    assert not execute(readable)
    async with open_nodes(1, app, storage=postgres.url(database)):
        assert warnings_in(caplog) == [line]


@pytest.mark.slow
async def test_doctor_shows_the_present_grants_to_public_and_none_by_name(postgres, database, execute, run):  # noqa: F811
    async def remedies():
        status, out, _ = await trio.to_thread.run_sync(run, "doctor", "--join", str(node.me.address), "--json")
        assert status == 0, out
        return [one["do"] for one in json.loads(out) if one["check"] == "grants"]

    async with open_nodes(2, app, storage=postgres.url(database)) as (node, _):
        execute(f"CREATE ROLE {database}; GRANT SELECT ON swimring_fields TO {database}, PUBLIC")
        (remedy,) = await remedies()
        assert remedy.endswith("REVOKE ALL ON public.swimring_fields FROM PUBLIC;")
        execute(re.search("REVOKE .*;", remedy)[0])
        assert not await remedies()


async def test_a_node_is_not_advised_to_revoke_its_own_rights(postgres, database, execute, caplog):
    execute(f"CREATE ROLE {database}_all; CREATE USER {database} PASSWORD '{PASSWORD}' IN ROLE {database}_all")
    execute(f"ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO {database}_all")
    for user in ("postgres", f"{database}:{PASSWORD}"):
        async with open_nodes(1, app, storage=postgres.url(database, user)):
            assert len(warnings_in(caplog)) == 1


async def test_the_schema_of_the_manual_escapes_the_default_privileges(postgres, database, execute, caplog):
    execute(f"CREATE USER {database} PASSWORD '{PASSWORD}'; GRANT ALL ON SCHEMA public TO {database}")
    execute(f"ALTER DEFAULT PRIVILEGES FOR ROLE {database} IN SCHEMA public GRANT ALL ON TABLES TO PUBLIC")
    (schema,) = (code for _, code in blocks_of((DOCS / "howto/ship-it.md").read_text()) if "CREATE SCHEMA" in code)
    execute(schema.replace("poll", database))
    async with open_nodes(1, app, storage=postgres.url(database, f"{database}:{PASSWORD}")):
        assert not warnings_in(caplog)
    assert execute("SELECT DISTINCT schemaname FROM pg_tables WHERE tablename ~ '^swimring'") == [("swimring",)]


@pytest.mark.slow
async def test_doctor_lists_the_readers_after_the_default_privileges_are_withdrawn(postgres, database, execute, run):  # noqa: F811
    async def readers():
        status, out, _ = await trio.to_thread.run_sync(run, "doctor", "--join", str(node.me.address), "--json")
        assert status == 0, out
        return [finding for finding in json.loads(out) if finding["check"] == "readers"]

    anon, visitor, analyst = (f"{database}_{name}" for name in ("anon", "visitor", "analyst"))
    execute(f"CREATE ROLE {anon}; CREATE ROLE {visitor} IN ROLE {anon}; CREATE ROLE {analyst}")
    execute(f"ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO {anon}")
    async with open_nodes(1, app, storage=postgres.url(database)) as (node,):
        execute(f"ALTER DEFAULT PRIVILEGES REVOKE ALL ON TABLES FROM {anon}")
        execute(f"GRANT SELECT (content) ON swimring_states TO {analyst}")
        (finding,) = await readers()
        assert finding["verdict"] == "warn"
        assert {anon, visitor, analyst} <= set(re.findall(r"\w+", finding["found"]))
        execute(re.search("REVOKE .*;", finding["do"])[0])
        assert database not in "".join(finding["found"] for finding in await readers())


@pytest.mark.slow
async def test_doctor_lists_the_members_of_the_owning_role_before_any_grant(postgres, database, execute, run):  # noqa: F811
    execute(f"CREATE USER {database} PASSWORD '{PASSWORD}'; GRANT ALL ON SCHEMA public TO {database}")
    execute(f"CREATE ROLE {database}_analyst IN ROLE {database}")
    async with open_nodes(1, app, storage=postgres.url(database, f"{database}:{PASSWORD}")) as (node,):
        status, out, _ = await trio.to_thread.run_sync(run, "doctor", "--join", str(node.me.address), "--json")
    (finding,) = [finding for finding in json.loads(out) if finding["check"] == "readers"]
    assert status == 0
    assert f"{database}_analyst" in finding["found"]
