"""curl, dig and generated clients, as the guide shows them, and schemathesis on all kinds of routes."""

import re
import shlex
import shutil
from pathlib import Path

import trio

from tests.support.suite.hanging import HANGS
from tests.support.system.free_ports import free_port
from tests.support.system.processes import environment, running
from tests.support.web.web_workers import serving_workers
from tests.support.web.webdriver import open_browser

HOWTO = Path(__file__).parents[2] / "docs" / "howto"
PAGES = "open-it-to-browsers", "live-pages", "control-web-access", "generate-a-client", "find-nodes-by-dns"
"""The first page starts the program that the others use."""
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
    ports = {"8000": str(free_port()), "8600": str(free_port())}
    return re.sub("8000|8600", lambda found: ports[found[0]], text)


async def test_the_files_and_commands_of_the_guide_work(tmp_path):
    guide = with_free_ports("".join((HOWTO / f"{page}.md").read_text() for page in PAGES))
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
            await browser.until("return price.textContent === '7'")
            module = "window.logged = []; console.log = (...words) => logged.push(words.join(' '));\n"
            module += re.search(r"```js\n(.*?)```", guide, re.DOTALL)[1]
            await browser.run(
                "document.body.append(Object.assign(document.createElement('script'), arguments[0]))",
                {"type": "module", "textContent": module},
            )
            await browser.until("return window.logged?.includes('tea 7') && logged.includes('new harvest')")
    client = tmp_path / "client.mts"
    wrong = 'api.POST("/api/prices/put", { params: { query: { key: "tea" } }, body: { value: "seven" } })'
    client.write_text(client.read_text() + wrong)
    status, output = await shell("npx tsc --strict --module nodenext --skipLibCheck --noEmit client.mts", tmp_path)
    assert (status, "Type 'string' is not assignable to type 'number'" in output) == (2, True), output


GENERATED_CLIENT = """
import sys
from shop_client import Client
from shop_client.api.shop import shop_buy
from shop_client.models import ShopBuyFields

for cookie, fields in [
    ("ada", {"item": "tea"}), ("", {"item": "tea"}), ("eve", {"item": "tea"}), ("ada", {"item": "tea", "n": 0}),
    ("ada", {"item": "x" * 2**20}), ("ada", {"item": "none"}),
]:
    client = Client(sys.argv[1], raise_on_unexpected_status=True)
    answer = shop_buy.sync_detailed(client=client, body=ShopBuyFields(**fields), session=cookie)
    print(answer.status_code.value, type(answer.parsed).__name__)
print(answer.parsed.error.item)
"""
WITH_COOKIES = """
from typing import Annotated

from fastapi import Cookie, Depends, FastAPI, HTTPException
from fastapi.middleware.cors import CORSMiddleware
from fastapi.responses import HTMLResponse

from swimring import asgi
from tests.support.web.web_shop import prices, shop

services = shop, prices


async def signed_in(session: Annotated[str, Cookie()] = "") -> str:
    if session != "ada":
        raise HTTPException(403 if session else 401)
    return session


web, pages = FastAPI(separate_input_output_schemas=False), ["http://localhost:8600"]
everything = {"allow_methods": ["*"], "allow_headers": ["*"], "allow_credentials": True}
web.add_middleware(CORSMiddleware, allow_origins=pages, **everything)
web.include_router(asgi.routes(shop, given={"user": signed_in}, any_key=True), dependencies=[Depends(signed_in)])
web.include_router(asgi.routes(prices, given={"key": signed_in}, origins=pages), prefix="/mine")
web.get("/", response_class=HTMLResponse, include_in_schema=False)(lambda: "<title>Page</title>")
"""
ALONE = "--cluster", "cookies", "--join", "127.0.0.1:1", "--admin", "off", "--web", "program:web"


async def test_the_generated_python_client_reads_each_kind_of_answer(tmp_path):
    (tmp_path / "program.py").write_text(WITH_COOKIES)
    (tmp_path / "use.py").write_text(GENERATED_CLIENT)
    python = Path(shutil.which("openapi-python-client")).with_name("python")
    with trio.fail_after(HANGS):
        async with running("program:services", *ALONE, "--http", "0", cwd=tmp_path) as node:
            url = re.search(r"http://127\.0\.0\.1:\d+", await node.wait_said("answers HTTP"))[0]
            options = f"--url {url}/openapi.json --meta none --output-path shop_client"
            status, output = await shell(f"openapi-python-client generate {options}", tmp_path)
            assert status == 0, output
            _, output = await shell(f"env -u PYTHONPATH {python} use.py {url}", tmp_path)
    refusals = [f"{status} Refusal" for status in (401, 403, 422, 413)]
    assert output.splitlines() == ["200 Receipt", *refusals, "409 ShopSoldOutProblem", "none"], output


async def test_a_page_of_an_allowed_origin_sends_its_cookie_if_it_asks_for_that(tmp_path):
    """Two ports are two origins, and share their cookies."""
    page, api = with_free_ports("8600 8000").split()
    (tmp_path / "program.py").write_text(WITH_COOKIES.replace("8600", page))
    module = f"""
        import {{ call, live }} from "http://localhost:{api}/mine/live.js"
        document.cookie = "session=ada"
        const url = "http://localhost:{api}/mine/prices"
        window.refused = await call(`${{url}}/put`, {{ value: 6 }}).catch(error => error.status)
        await call(`${{url}}/put`, {{ value: 7 }}, {{ credentials: "include", once: true }})
        live(`${{url}}/watch`, price => window.price = price, {{ credentials: "include" }})
    """
    with trio.fail_after(HANGS):
        async with (
            running("program:services", *ALONE, "--http", api, cwd=tmp_path) as node,
            running("program:services", *ALONE, "--http", page, cwd=tmp_path) as other,
            open_browser() as browser,
        ):
            for one in (node, other):
                await one.wait_said("answers HTTP")
            await browser.go(f"http://localhost:{page}/")
            await browser.run(
                "document.body.append(Object.assign(document.createElement('script'), arguments[0]))",
                {"type": "module", "textContent": module},
            )
            await browser.until("return window.refused === 401 && window.price === 7")


async def test_schemathesis_gets_no_server_error_and_only_documented_answers(tmp_path):
    options = "--cluster", "fuzzed", "--join", "127.0.0.1:1", "--http", "0", "--web", "tests.support.web.web_shop:web"
    with trio.fail_after(HANGS):
        async with running("tests.support.web.web_shop:offered", *options) as node:
            url = re.search(r"http://127\.0\.0\.1:\d+", await node.wait_said("answers HTTP"))[0]
            (tmp_path / "schemathesis.toml").write_text(CHECKS)
            command = f"schemathesis run {url}/openapi.json --phases fuzzing --max-examples 15 --seed 1"
            status, output = await shell(command, tmp_path)
            assert status == 0, output
            assert int(re.search(r"(\d+) generated", output)[1]) > 300, output
            assert "asgi.server_failed" not in node.said
