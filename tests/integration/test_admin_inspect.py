"""Who sees users' data on the admin port: of ``swimring run``, of ``swimring dev`` and of an embedded node."""

import os
import signal
from contextlib import asynccontextmanager

import httpx
import pytest
import trio

from swimring import ConfigError, open_node
from swimring.admin.embedded import open_admin_port, read_settings
from swimring.admin.http import create_routes
from swimring.admin.options.node_options import AdminOptions
from swimring.cli.running.run import is_local_development
from swimring.net import DEVELOPMENT_VARIABLE
from tests.support.databases.tcp_postgres import tcp_postgres  # noqa: F401
from tests.support.monitoring.admin_ports import TOKEN, WITH_TOKEN
from tests.support.monitoring.marked_shop import orders
from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import HELLO, running, started


@asynccontextmanager
async def visiting(url):
    async with httpx.AsyncClient(base_url=url, trust_env=False, timeout=HANGS) as client:
        yield client


@pytest.fixture
def token_file(tmp_path):
    file = tmp_path / "token"
    file.touch(mode=0o600)
    file.write_text(TOKEN)
    return str(file)


def test_the_option_needs_a_token():
    with pytest.raises(ConfigError, match="--admin-inspect needs a token"):
        create_routes(inspect=True)


async def test_the_token_of_orders_shows_no_data_without_the_option(token_file):
    options = "--join", "127.0.0.1:1", "--admin-write", "--admin-token-file", token_file
    with trio.fail_after(HANGS):
        async with running(HELLO, *options) as node, visiting((await node.wait_said("watched at")).split()[-1]) as port:
            refusal = await port.get("/api/inspect", headers=WITH_TOKEN)
    assert (refusal.status_code, "--admin-inspect" in refusal.text) == (403, True)


async def test_dev_shows_data_unasked(tmp_path):
    with trio.fail_after(HANGS):
        async with started("dev", HELLO, "-n", "1", "--cluster", f"inspect-{os.getpid()}", cwd=tmp_path) as dev:
            async with visiting((await dev.wait_said("dashboard at")).split()[-1]) as port:
                assert (await port.get("/api/inspect")).status_code == 200
            dev.signal(signal.SIGTERM)
            await dev.wait_ended()


@pytest.mark.parametrize(
    ("admin", "settings"),
    [({"admin": "192.0.2.1"}, {}), ({"admin_host": ("ops",)}, {}), ({}, {"secret": "5e"}), ({}, {"secret_file": "f"})],
)
def test_dev_hides_data_beyond_loopback_or_with_a_secret(monkeypatch, admin, settings):
    assert not is_local_development(AdminOptions(), {})
    monkeypatch.setenv(DEVELOPMENT_VARIABLE, "1")
    assert is_local_development(AdminOptions(), {})
    assert not is_local_development(AdminOptions(**admin), settings)


async def test_an_embedded_node_shows_database_roles_only_with_the_token(tcp_postgres, token_file, monkeypatch):  # noqa: F811
    tcp_postgres.execute("CREATE ROLE marked_role; ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO marked_role")
    monkeypatch.setenv("SWIMRING_ADMIN_INSPECT", "1")
    monkeypatch.setenv("SWIMRING_ADMIN_TOKEN_FILE", token_file)
    given = {"name": "web", "listen": "127.0.0.1:0", "join": ["127.0.0.1:1"], "storage": tcp_postgres.url()}
    settings = read_settings([orders], given, config=True, workers=None, admin=f"127.0.0.1:{free_port()}")
    with trio.fail_after(HANGS):
        async with (
            open_admin_port(settings, None) as routes,
            open_node(orders, instruments=routes.instruments, **given) as node,
            visiting(f"http://{settings.admin}") as port,
        ):
            routes.attach(node)
            query = {"name": "web", "roles": ""}
            while "marked_role" not in (await port.get("/api/member", params=query, headers=WITH_TOKEN)).text:
                pass  # a report waits only briefly for the database
            for path in routes._views.keys() - {"/api/events"}:
                assert "marked_role" not in (await port.get(path, params=query)).text, path
