"""The program of the page "Work beside your own tables", on a real PostgreSQL."""

import re
import sys
import types
from pathlib import Path

import pytest
import trio

from swimring import open_node
from swimring.storage import open_storage
from tests.support.suite.hanging import HANGS

PAGE = (Path(__file__).parents[2] / "docs" / "howto" / "work-beside-your-tables.md").read_text()


@pytest.mark.slow
@pytest.mark.crashes_on_purpose
async def test_tables_and_keys_stay_in_step_through_failures_and_repetitions(postgres, monkeypatch, tmp_path, caplog):
    program, database = types.ModuleType("accounts"), postgres.new_database()
    monkeypatch.setitem(sys.modules, "accounts", program)
    monkeypatch.setenv("DATABASE_URL", postgres.url(database))
    exec(re.search(r"```python\n(.*?)```", PAGE, re.DOTALL)[1], vars(program))

    def execute(statement):
        return postgres.execute(statement, database=database)

    async def wait_until(is_true):
        while not is_true():  # noqa: ASYNC110 - the database has no event
            await trio.sleep(0.05)

    execute(re.search(r"```sql\n(.*?)```", PAGE, re.DOTALL)[1])
    execute("INSERT INTO credits (account, cents) VALUES ('ada', 5), ('ada', 5), ('bob', 7)")
    # The first row is delivered and cannot be deleted, and no account can be copied.
    execute("CREATE TABLE holds (id bigint REFERENCES credits); INSERT INTO holds VALUES (1)")
    execute("ALTER TABLE balances ADD CONSTRAINT refuses CHECK (false)")
    settings = {"listen": "127.0.0.1:0", "join": ["127.0.0.1:1"], "storage": tmp_path / "keys.sqlite"}
    with trio.fail_after(HANGS):
        async with open_node(program.app, **settings) as node:
            await wait_until(lambda: caplog.text.count("the task deliver_credits") >= 2 and '"refuses"' in caplog.text)
            execute("DROP TABLE holds; ALTER TABLE balances DROP CONSTRAINT refuses")
            for _ in range(2):
                await node.call(program.credit, "bob", "evt_1", 100)
            await wait_until(lambda: not execute("SELECT * FROM credits"))
            await node.call(program.plan_changed, "ada", "team", at=1)
            await wait_until(lambda: execute("SELECT sum(version) FROM balances") == [(5,)])
    assert execute("SELECT * FROM balances ORDER BY 1") == [("ada", 10, "team", 3), ("bob", 107, "free", 2)]


@pytest.mark.slow
async def test_with_the_filter_alembic_migrates_only_the_tables_of_the_program(postgres):
    # README's command does not install these.
    import sqlalchemy
    from alembic.autogenerate import produce_migrations, render_python_code
    from alembic.migration import MigrationContext

    def migration(**options):
        with engine.connect() as connection:
            context = MigrationContext.configure(connection, opts=options)
            return render_python_code(produce_migrations(context, sqlalchemy.MetaData()).upgrade_ops)

    database, names = postgres.new_database(), {}
    exec(re.search(r"# own_tables.py\n(.*?)```", PAGE, re.DOTALL)[1], names)
    postgres.execute("CREATE TABLE unused (id bigint)", database=database)
    async with open_storage(postgres.url(database), cluster="c") as storage:
        await storage.prepare_records()
    url = postgres.url(database).replace("postgresql:", "postgresql+psycopg:")
    engine = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)
    assert "drop_table('swimring_states')" in migration()
    assert re.findall(r"op\..*", migration(include_name=names["include_name"])) == ["op.drop_table('unused')"]
