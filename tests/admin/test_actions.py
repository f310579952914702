"""Actions of the admin port: authorisation and effect."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from swimring.admin.http import AdminRoutes, create_routes, reload_token
from swimring.admin.http.actions import AdminActions, read_token
from swimring.admin.http.http_types import HttpRequest
from swimring.errors import ConfigError
from tests.support.simulation.simulated_nodes import Shop, nodes_at, simulated

if TYPE_CHECKING:
    from pathlib import Path

    from swimring.admin.http.http_types import HttpResponse
    from swimring.testing import SimulatedNetwork


TOKEN = "a-token-that-nobody-guesses"
GOOD = {
    "host": "localhost:8079",
    "origin": "http://localhost:8079",
    "content-type": "application/json",
    "authorization": f"Bearer {TOKEN}",
}


def site_with_token() -> AdminRoutes:
    return AdminRoutes(actions=AdminActions(TOKEN.encode()))


async def order(
    site: AdminRoutes, name: str, node: Any, *, body: bytes | None = None, **headers: str | None
) -> HttpResponse:
    changed = {name.replace("_", "-"): value for name, value in headers.items()}
    sent = {name: value for name, value in {**GOOD, **changed}.items() if value is not None}
    text = json.dumps({"node": node}).encode() if body is None else body
    return await site.respond(HttpRequest(method="POST", path=f"/api/orders/{name}", headers=sent, body=text))


def told(response: HttpResponse) -> Any:
    assert isinstance(response.body, bytes)
    return json.loads(response.body)


@simulated
async def test_without_a_token_file_every_action_is_refused(network: SimulatedNetwork) -> None:
    shop, site = Shop(), AdminRoutes()
    async with nodes_at(network, "ab", shop.service) as (a, _):
        site.attach(a)
        refused = await order(site, "cordon", "b")
        assert refused.status == 403
        assert "--admin-write" in told(refused)["error"]
        assert (await order(site, "cordon", "b", authorization="Bearer ")).status == 403


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"authorization": None}, 401),
        ({"authorization": ""}, 401),
        ({"authorization": "Bearer"}, 401),
        ({"authorization": "Bearer wrong"}, 401),
        ({"authorization": f"Bearer {TOKEN}x"}, 401),
        ({"authorization": f"Bearer {TOKEN[:-1]}"}, 401),
        ({"authorization": f"Basic {TOKEN}"}, 401),
        ({"authorization": "Bearer \xff\xfe"}, 401),
        ({"origin": "http://evil.example"}, 403),
        ({"origin": "http://localhost:8080"}, 403),
        ({"origin": "http://localhost:8079.evil.example"}, 403),
        ({"origin": "null"}, 403),
        ({"origin": ""}, 403),
        ({"content_type": None}, 415),
        ({"content_type": "text/plain"}, 415),
        ({"content_type": "application/x-www-form-urlencoded"}, 415),
        ({"content_type": "application/jsonp"}, 415),
    ],
)
def test_an_action_that_a_foreign_page_could_send_is_refused(headers: dict[str, Any], status: int) -> None:
    @simulated
    async def scenario(network: SimulatedNetwork) -> None:
        shop, site = Shop(), site_with_token()
        async with nodes_at(network, "ab", shop.service) as (a, b):
            site.attach(a)
            refused = await order(site, "cordon", "b", **headers)
            assert refused.status == status
            assert TOKEN not in told(refused)["error"]
            assert b.serving_state.phase == a.serving_state.phase
            if status == 401:
                assert refused.headers["WWW-Authenticate"].startswith("Bearer")

    scenario()


@pytest.mark.parametrize(
    "body",
    [b"", b"{", b"[]", b"5", b'"b"', b"{}", b'{"node": 5}', b'{"node": ""}', b"[" * 60_000, b"\xff", b'{"node": null}',
     json.dumps({"node": "x" * 300}).encode()],
)  # fmt: skip
def test_an_invalid_body_is_a_client_error(body: bytes) -> None:
    @simulated
    async def scenario(network: SimulatedNetwork) -> None:
        shop, site = Shop(), site_with_token()
        async with nodes_at(network, "a", shop.service) as (a,):
            site.attach(a)
            assert (await order(site, "cordon", "", body=body)).status == 400

    scenario()


@simulated
async def test_an_unknown_action_is_refused_with_the_valid_ones(network: SimulatedNetwork) -> None:
    shop, site = Shop(), site_with_token()
    async with nodes_at(network, "a", shop.service) as (a,):
        site.attach(a)
        refused = await order(site, "destroy", "a")
        assert (refused.status, "drain" in told(refused)["error"]) == (404, True)


@simulated
async def test_a_node_is_cordoned_through_its_own_port_or_that_of_another_node(
    network: SimulatedNetwork,
) -> None:
    shop, site = Shop(), site_with_token()
    async with nodes_at(network, "ab", shop.service) as nodes:
        site.attach(nodes[0])
        for node in nodes:
            assert told(await order(site, "cordon", node.name)) == {"order": "cordon", "node": node.name}
            for each in nodes:
                await each.wait_ring(nodes=1)
                assert node.name not in each.ring().nodes
            assert (await order(site, "uncordon", node.name, origin=None)).status == 200  # programs send no Origin
            for each in nodes:
                await each.wait_ring(nodes=2)


@simulated
async def test_the_response_to_a_drain_does_not_wait_for_its_end(network: SimulatedNetwork) -> None:
    shop, site = Shop(), site_with_token()
    async with nodes_at(network, "ab", shop.service) as nodes:
        site.attach(nodes[0])
        for node in reversed(nodes):
            assert (await order(site, "drain", node.name)).status == 200
            await node.wait_drain_asked()


@simulated
async def test_evict_declares_a_member_dead_on_all_nodes(network: SimulatedNetwork) -> None:
    shop, site = Shop(), site_with_token()
    async with nodes_at(network, "abc", shop.service) as (a, b, _):
        site.attach(a)
        with network.isolate("c"):  # otherwise c learns of its eviction and its block raises
            assert (await order(site, "evict", "c")).status == 200
            await b.wait_ring(nodes=2)


@simulated
async def test_an_action_that_fails_returns_the_reason(network: SimulatedNetwork) -> None:
    shop, site = Shop(), site_with_token()
    async with nodes_at(network, "a", shop.service) as (a,):
        site.attach(a)
        for name in ("cordon", "drain", "evict"):
            refused = await order(site, name, "nobody")
            assert (refused.status, "nobody" in told(refused)["error"]) == (502, True)
        assert (await order(site, "evict", "a")).status == 502  # there is no other member to declare it dead
        await a.ask_to_drain()
        refused = await order(site, "cordon", "a")
        assert (refused.status, "drains" in told(refused)["error"]) == (409, True)


@simulated
async def test_actions_are_accepted_from_the_page_of_a_proxy_that_is_configured(network: SimulatedNetwork) -> None:
    site = AdminRoutes(actions=AdminActions(TOKEN.encode(), hosts=["ops.example.com", "ops.local:8443"]))
    async with nodes_at(network, "a", Shop().service) as (a,):
        site.attach(a)
        for origin, status in [
            ("https://ops.example.com", 200),
            ("https://ops.local:8443", 200),
            ("https://ops.local", 403),
            ("https://evil.example.com", 403),
        ]:
            assert (await order(site, "uncordon", "a", origin=origin)).status == status


@pytest.mark.parametrize(("mode", "warns"), [(0o600, False), (0o440, False), (0o640, False), (0o444, True)])
def test_a_token_file_may_be_readable_by_its_group(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, mode: int, warns: bool
) -> None:
    file = tmp_path / "token"
    file.write_text(f"{TOKEN}\n")
    file.chmod(mode)
    assert read_token(str(file)) == TOKEN.encode()
    assert ("all users of this machine can read" in caplog.text) == warns


def test_a_token_file_that_all_users_may_change_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(f"{TOKEN}\n")
    file.chmod(0o666)
    with pytest.raises(ConfigError, match="chmod 600"):
        read_token(str(file))


@pytest.mark.parametrize("text", ["", "short", "two words that are long enough", "ümlaut-ümlaut-ümlaut"])
def test_an_invalid_token_is_refused(text: str, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(text)
    file.chmod(0o600)
    with pytest.raises(ConfigError, match="at least 16 ASCII"):
        read_token(str(file))


def test_admin_write_without_a_token_file_is_an_error_with_a_remedy() -> None:
    with pytest.raises(ConfigError, match="--admin-token-file"):
        create_routes(write=True)
    with pytest.raises(ConfigError, match="no such file"):
        create_routes(write=True, token_file="/nonexistent")
    assert not create_routes(token_file="/nonexistent").actions.writable  # without --admin-write the file is not read


def test_a_token_file_that_cannot_be_looked_at_is_refused_and_the_old_token_stays(tmp_path):
    file = tmp_path / "admin.token"
    file.write_text("t" * 32)
    file.chmod(0o600)
    routes = create_routes(write=True, token_file=str(file))
    file.unlink()
    file.symlink_to("x" * 300)  # `stat` fails, as in a folder without permission, but also for root
    with pytest.raises(ConfigError):
        reload_token(routes, str(file), ())
    assert routes.actions.token == b"t" * 32
