"""A node of a web program reads variables and a settings file, and has an admin port, as that of `swimring run`."""

import logging

import pytest
import trio
from fastapi import FastAPI

from swimring import asgi
from swimring.admin.embedded import read_settings
from swimring.builtin import NAMESPACE
from swimring.certificates import TlsSettings
from swimring.errors import ConfigError
from tests.support.simulation.simulated_nodes import Shop, node_at, simulated
from tests.support.web.asgi_program import ProgramFailed, running_program

pytestmark = pytest.mark.slow

SHOP = Shop()
SECRET = "ab" * 32


def program_at(network, **arguments):
    return FastAPI(lifespan=asgi.lifespan(SHOP.service, network=network.at("a"), host=network.host("a"), **arguments))


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "swimring.toml").write_text('name = "file"\nzone = "file"\nweight = 3\nrestart_hold = "1m"\n')
    (tmp_path / "other.toml").write_text('cluster = "test"\nlisten = "a:7979"\njoin = ["b:7979"]\nadmin = "off"\n')
    return tmp_path


@simulated
async def test_arguments_come_before_variables_and_variables_before_the_file(network, folder, monkeypatch):
    monkeypatch.setenv("SWIMRING_NAME", "variable")
    monkeypatch.setenv("SWIMRING_ZONE", "variable")
    program = program_at(network, config=True, admin=False, name="argument")
    async with running_program(program):
        me = program.state.swimring.me
        assert (me.name, me.metadata.zone, me.metadata.weight) == ("argument", "variable", 3)


@simulated
async def test_the_secret_of_the_environment_joins_a_cluster_that_has_it(network, folder, monkeypatch):
    monkeypatch.setenv("SWIMRING_SECRET", SECRET)
    async with (
        node_at(network, "b", SHOP.service, secret=SECRET) as other,
        running_program(program_at(network, config=folder / "other.toml")),
    ):
        with trio.fail_after(10):
            await other.wait_ring(nodes=2)


@simulated
async def test_a_misspelt_variable_ends_the_start(network, folder, monkeypatch):
    monkeypatch.setenv("SWIMRING_SECRT", SECRET)
    with pytest.raises(ProgramFailed, match="the nearest is SWIMRING_SECRET"):
        async with running_program(program_at(network, config=True)):
            raise AssertionError("this never runs")


@pytest.mark.parametrize("config", [True, False])
@simulated
async def test_a_variable_behind_a_byte_order_mark_ends_the_start(network, folder, monkeypatch, config):
    monkeypatch.setenv("MY_SWIMRING_SECRET", "of another program")
    monkeypatch.setenv("\ufeffSWIMRING_SECRET", SECRET)
    with pytest.raises(ProgramFailed, match=r"SWIMRING_SECRET: .* without a byte order mark"):
        async with running_program(program_at(network, config=config)):
            raise AssertionError("this never runs")
    monkeypatch.delenv("\ufeffSWIMRING_SECRET")
    monkeypatch.setenv("SWIMRING_SECRET", SECRET)
    async with node_at(network, "b", SHOP.service, secret=SECRET) as other:
        async with running_program(program_at(network, config=folder / "other.toml")):
            with trio.fail_after(10):
                await other.wait_ring(nodes=2)


@simulated
async def test_variables_without_effect_are_a_warning_without_their_values(network, monkeypatch, caplog):
    for name, value in {"WEIGHT": "3", "NAME": "web", "SERVICE_HOST": "10.0.0.1", "ZONE": ""}.items():
        monkeypatch.setenv(f"SWIMRING_{name}", value)
    async with running_program(program_at(network, name="web")):
        pass
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == [
        "the environment sets SWIMRING_WEIGHT, which this node does not read: pass config=True to asgi.lifespan"
    ]


@simulated
async def test_the_calls_of_a_node_without_an_admin_port_are_reported_to_top(network):
    program = program_at(network)
    async with running_program(program):
        node = program.state.swimring
        await node.call(SHOP.where, "k")
        await trio.sleep(2)
        report = await node.request({"ns": NAMESPACE, "cmd": "statistics", "about": ["traffic"]})
    assert "where" in str(report["traffic"])


FILES = {"cert": "node.crt", "key": "node.key", "ca": "ca.crt"}


@pytest.mark.parametrize(
    ("variable", "given", "is_refused"),
    [
        ("SWIMRING_TLS_ACCESS", {"tls": TlsSettings(**FILES)}, True),
        ("SWIMRING_TLS_ACCESS", {"tls": TlsSettings(**FILES, access="access.toml")}, False),
        ("SWIMRING_TLS_ACCESS", {"secret": SECRET}, False),
        ("SWIMRING_SECRET", {}, True),
        ("SWIMRING_SECRET_FILE", {}, True),
        ("SWIMRING_SECRET", {"secret_file": "ring.secret"}, False),
        ("SWIMRING_SECRET", {"insecure": True}, False),
        ("SWIMRING_JOIN", {}, False),
    ],
)
def test_an_empty_variable_is_refused_only_if_it_leaves_the_node_unprotected(monkeypatch, variable, given, is_refused):
    monkeypatch.setenv(variable, "")
    if is_refused:
        with pytest.raises(ConfigError, match=f"{variable}.*unset the variable"):
            read_settings([], given, config=True, workers=None, admin=False)
        monkeypatch.delenv(variable)
    assert read_settings([], given, config=True, workers=None, admin=False).node.items() >= given.items()


@pytest.mark.parametrize(
    ("variable", "value", "argument"),
    [
        ("SWIMRING_SECRET", SECRET, {"secret_file": "ring.secret"}),
        ("SWIMRING_JOIN", "b:7979", {"join": ["c:7979"]}),
        ("SWIMRING_CLUSTER", "shop", {"cluster": "test"}),
        ("SWIMRING_STORAGE", "a.sqlite", {"storage": "b.sqlite"}),
    ],
)
def test_a_node_that_would_ignore_its_cluster_or_secret_is_refused(folder, monkeypatch, variable, value, argument):
    monkeypatch.setenv(variable, value)
    with pytest.raises(ConfigError, match=f"{variable}.*config=True.*yourself") as refusal:
        read_settings([], {}, config=False, workers=None, admin=False)
    assert value not in str(refusal.value)
    assert value in str(read_settings([], {}, config=True, workers=None, admin=False).node)
    assert read_settings([], argument, config=False, workers=None, admin=False).node == argument


def test_a_node_that_would_ignore_the_access_file_of_its_environment_is_refused(monkeypatch):
    for name, path in {**FILES, "access": "access.toml"}.items():
        monkeypatch.setenv(f"SWIMRING_TLS_{name.upper()}", path)
    with pytest.raises(ConfigError, match=r"SWIMRING_TLS_ACCESS.*config=True, or TlsSettings\(access="):
        read_settings([], {"tls": TlsSettings(**FILES)}, config=False, workers=None, admin=False)
    for given, config in ({}, True), ({"tls": TlsSettings(**FILES, access="access.toml")}, False):
        assert read_settings([], given, config=config, workers=None, admin=False).node["tls"].access is not None
