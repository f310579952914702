"""Admin port of a real process."""

from __future__ import annotations

import json
import signal
import sys
import zipfile
from pathlib import Path, PurePath

import h11
import pytest
import trio
from hatchling.builders.wheel import WheelBuilder
from prometheus_client.parser import text_string_to_metric_families

from tests.support.suite.hanging import HANGS
from tests.support.system.network_namespaces import open_wires, why_not
from tests.support.system.processes import HELLO, running, started


async def get(url: str, path: str) -> tuple[int, bytes]:
    """Send one request over a new connection; return status and body."""
    host, _, port = url.removeprefix("http://").rstrip("/").rpartition(":")
    http, body = h11.Connection(h11.CLIENT), b""
    request = h11.Request(method="GET", target=path, headers=[("Host", f"{host}:{port}"), ("Connection", "close")])
    async with await trio.open_tcp_stream(host, int(port)) as stream:
        await stream.send_all((http.send(request) or b"") + (http.send(h11.EndOfMessage()) or b""))
        status = 0
        while not isinstance(found := http.next_event(), h11.EndOfMessage):
            if found is h11.NEED_DATA:
                http.receive_data(bytes(await stream.receive_some(65_536)))
            elif isinstance(found, h11.Response):
                status = found.status_code
            elif isinstance(found, h11.Data):
                body += found.data
    return status, body


async def test_the_admin_port_answers_probes_and_prometheus(tmp_path: Path) -> None:
    cluster = f"admin-{tmp_path.name}"
    with trio.fail_after(HANGS):
        async with running(HELLO, "--cluster", cluster, "--join", "127.0.0.1:1", "--admin", "127.0.0.1:0") as node:
            url = (await node.wait_said("can be watched at")).split()[-1]
            assert [(await get(url, path))[0] for path in ("/livez", "/startupz", "/readyz")] == [200, 200, 200]
            status, text = await get(url, "/metrics")
            families = {family.name: family for family in text_string_to_metric_families(text.decode())}
            assert status == 200
            assert families["swimring_members"].samples[0].value == 1
            assert json.loads((await get(url, "/api/node"))[1])["cluster"] == cluster
            node.signal(signal.SIGTERM)
            assert await node.wait_ended() == 0


async def test_the_log_is_json_if_stderr_is_not_a_terminal(tmp_path: Path) -> None:
    options = ("--cluster", f"log-{tmp_path.name}", "--join", "127.0.0.1:1", "--admin", "off")
    with trio.fail_after(HANGS):
        async with running(HELLO, *options) as node:
            line = json.loads(await node.wait_said("no member of cluster"))
            assert (line["level"], line["logger"]) == ("warning", "swimring.node")
            assert line["cluster"] == f"log-{tmp_path.name}"
            name = (await node.wait_said(" in cluster ")).split()[0]
            node.signal(signal.SIGTERM)
            assert json.loads(await node.wait_said("node.leaving"))["node"] == name
            assert "can be watched" not in node.said


@pytest.mark.parametrize(("where", "text"), [("nonsense:x", "admin"), ("192.0.2.1:0", "annot assign")])
async def test_an_invalid_admin_address_is_one_line_of_error(where: str, text: str, tmp_path: Path) -> None:
    with trio.fail_after(HANGS):
        async with running(HELLO, "--cluster", f"bad-{tmp_path.name}", "--admin", where) as node:
            assert await node.wait_ended() == 2
    assert text in node.said
    assert "Traceback" not in node.said


async def test_a_node_with_admin_write_and_no_token_does_not_start(tmp_path: Path) -> None:
    with trio.fail_after(HANGS):
        async with running(HELLO, "--cluster", f"bare-{tmp_path.name}", "--admin-write") as node:
            assert await node.wait_ended() == 2
    assert "--admin-token-file" in node.said
    assert "Traceback" not in node.said


STATUSES = """
import http.client, sys
for path in sys.argv[3:]:
    connection = http.client.HTTPConnection(sys.argv[1], 8079)
    connection.request("GET", path, headers={"Host": sys.argv[2]})
    response = connection.getresponse()
    print(response.status, *["--admin-host"] * (response.status == 421 and b"--admin-host" in response.read()))
"""
MONITORS = "/livez", "/startupz", "/readyz", "/metrics"
PAGES = "/", "/api/members", "/api/keys?service=hello", "/api/running", "/api/timeline"


@pytest.mark.parametrize("has_remedy", [False, True])
async def test_another_machine_gets_only_probes_and_metrics_until_admin_host_is_set(has_remedy: bool) -> None:
    if reason := why_not():
        pytest.skip(reason)

    async def statuses(place: int, address: str, name: str, paths: tuple[str, ...]) -> set[str]:
        command = [*wires.place(place), sys.executable, "-ISc", STATUSES, address, name, *paths]
        return set((await trio.run_process(command, capture_stdout=True)).stdout.decode().splitlines())

    with open_wires(["left", "left"]) as wires, trio.fail_after(HANGS):
        here = wires.host(0)
        options = ["--admin", "0.0.0.0:8079", *(["--admin-host", here] if has_remedy else [])]
        async with started("run", HELLO, *options, prefix=wires.place(0)) as node:
            await node.wait_said("can be watched at")
            refused = {"421 --admin-host"}
            assert await statuses(1, here, "any.example", MONITORS) == {"200"}
            assert await statuses(1, here, "localhost", PAGES) == refused
            assert await statuses(1, here, f"{here}:8079", PAGES) == ({"200"} if has_remedy else refused)
            assert await statuses(0, "127.0.0.1", "localhost:9000", PAGES) == {"200"}  # as by kubectl port-forward
    assert ("admin.exposed" in node.said) == has_remedy


def test_the_wheel_contains_the_page(tmp_path: Path) -> None:
    root = Path(__file__).parents[2]
    (wheel,) = WheelBuilder(str(root)).build(directory=str(tmp_path), versions=["standard"])
    with zipfile.ZipFile(wheel) as archive:
        page = {PurePath(name).name for name in archive.namelist() if name.startswith("swimring/admin/http/static/")}
    assert page == {file.name for file in (root / "swimring/admin/http/static").iterdir()}
    assert "index.html" in page
