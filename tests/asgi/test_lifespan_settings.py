"""A node of a web program reads variables and a settings file, and has an admin port, as that of `swimring run`."""

import logging

import pytest
import trio
from fastapi import FastAPI

from swimring import asgi
from swimring.admin.embedded import read_settings
from swimring.builtin import NAMESPACE
from swimring.certificates import TlsSettings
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


@simulated
async def test_variables_without_effect_are_a_warning_without_their_values(network, monkeypatch, caplog):
    for name, value in {"SECRET": SECRET, "NAME": "web", "SERVICE_HOST": "10.0.0.1", "ZONE": ""}.items():
        monkeypatch.setenv(f"SWIMRING_{name}", value)
    async with running_program(program_at(network, name="web")):
        pass
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING] == [
        "the environment sets SWIMRING_SECRET, which this node does not read: pass config=True to asgi.lifespan"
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


@pytest.mark.parametrize(
    ("value", "has_tls", "has_rules"), [("", True, False), ("", True, True), ("", False, False), (None, True, False)]
)
def test_an_empty_variable_is_a_warning_only_if_it_leaves_tls_without_rules(
    monkeypatch, caplog, value, has_tls, has_rules
):
    if value is not None:
        monkeypatch.setenv("SWIMRING_TLS_ACCESS", value)
    tls = TlsSettings(cert="node.crt", key="node.key", ca="ca.crt", access="access.toml" if has_rules else None)
    read_settings([], {"tls": tls} if has_tls else {"secret": SECRET}, config=True, workers=None, admin=False)
    assert ("SWIMRING_TLS_ACCESS is empty" in caplog.text) == (value == "" and has_tls and not has_rules)
