"""curl, dig and a generated TypeScript client, as the guide shows them, and schemathesis on all kinds of routes."""

import re
import shlex
import shutil
import socket
from pathlib import Path

import trio

from tests.support.hanging import HANGS
from tests.support.processes import environment, running
from tests.support.web_workers import serving_workers
from tests.support.webdriver import open_browser

GUIDE = Path(__file__).parents[2] / "docs" / "howto" / "open-it-to-browsers.md"
CHECKS = """
[checks]
enabled = false
not_a_server_error.enabled = true
status_code_conformance.enabled = true
content_type_conformance.enabled = true
response_schema_conformance.enabled = true

[[operations]] # streams without an end
include-path-regex = "(watch|visit|messages)$"
enabled = false

[[operations]] # schemathesis rewrites the prefixItems of a tuple into a schema that it then refuses
include-path-regex = "(ticks|range|range_by_score)$"
checks.response_schema_conformance.enabled = false
"""


async def shell(command, folder):
    done = await trio.run_process(
        ["bash", "-c", command], cwd=folder, capture_stdout=True, capture_stderr=True, check=False,
        env=environment() | {"no_proxy": "*", "NO_COLOR": "1"},
    )  # fmt: skip
    return done.returncode, (done.stdout + done.stderr).decode()


def with_free_ports(text):
    with socket.create_server(("127.0.0.1", 0)) as http, socket.create_server(("127.0.0.1", 0)) as dns:
        return text.replace("8000", str(http.getsockname()[1])).replace("8600", str(dns.getsockname()[1]))


async def test_the_files_and_commands_of_the_guide_work(tmp_path):
    guide = with_free_ports(GUIDE.read_text())
    (tmp_path / "site").mkdir()
    for code, name in re.findall(r"```\w+\n((?:#|//|<!--) ([\w/]+\.\w+).*?)```", guide, re.DOTALL):
        (tmp_path / name).write_text(code)
    (tmp_path / "node_modules").symlink_to(Path(shutil.which("openapi-typescript")).parents[1])
    console = "".join(re.findall(r"```console\n(.*?)```", guide, re.DOTALL))
    steps = [step.partition("\n")[::2] for step in re.split(r"^\$ ", console, flags=re.MULTILINE)[1:]]
    (start, _), *steps = [step for step in steps if " install " not in step[0]]
    home = "http://localhost:" + re.search(r"--http (\d+)", start)[1]
    with trio.fail_after(HANGS):
        async with serving_workers(*shlex.split(start)[1:], cwd=tmp_path), open_browser() as browser:
            for command, shown in steps:
                status, output = await shell(command, tmp_path)
                assert status == (28 if " -m 1 " in command else 0), (command, output)  # 28: the time of curl is over
                assert set(shown.splitlines()) <= set(re.split(r"\n| *% Total", output)), (command, output)
            await browser.go(home)
            await browser.until("return price.textContent === '8'")
            module = "window.logged = []; console.log = (...words) => logged.push(words.join(' '));\n"
            module += re.search(r"```js\n(.*?)```", guide, re.DOTALL)[1]
            await browser.run(
                "document.body.append(Object.assign(document.createElement('script'), arguments[0]))",
                {"type": "module", "textContent": module},
            )
            await browser.until("return window.logged?.includes('tea 8') && logged.includes('new harvest')")
    client = tmp_path / "client.mts"
    wrong = 'api.POST("/api/prices/put", { params: { query: { key: "tea" } }, body: { value: "seven" } })'
    client.write_text(client.read_text() + wrong)
    status, output = await shell("npx tsc --strict --module nodenext --skipLibCheck --noEmit client.mts", tmp_path)
    assert (status, "Type 'string' is not assignable to type 'number'" in output) == (2, True), output


async def test_schemathesis_gets_no_server_error_and_only_documented_answers(tmp_path):
    options = "--cluster", "fuzzed", "--join", "127.0.0.1:1", "--http", "0", "--web", "tests.support.web_shop:web"
    with trio.fail_after(HANGS):
        async with running("tests.support.web_shop:offered", *options) as node:
            url = re.search(r"http://127\.0\.0\.1:\d+", await node.wait_said("answers HTTP"))[0]
            (tmp_path / "schemathesis.toml").write_text(CHECKS)
            command = f"schemathesis run {url}/openapi.json --phases fuzzing --max-examples 15 --seed 1"
            status, output = await shell(command, tmp_path)
            assert status == 0, output
            assert int(re.search(r"(\d+) generated", output)[1]) > 300, output
            assert "asgi.server_failed" not in node.said
