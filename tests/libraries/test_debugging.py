"""The page "Debugging", with Sentry's own SDK. It patches the process, so each test starts another one."""

import json
import re
import subprocess
import sys

import pytest

from tests.support.suite.hanging import HANGS
from tests.support.suite.installed_libraries import needs
from tests.support.suite.page_files import DOCS, blocks_of, edit, with_its_tests
from tests.support.suite.pytest_process import ENVIRONMENT

pytestmark = [pytest.mark.release, needs("sentry_sdk")]
PAGE = with_its_tests(DOCS / "howto" / "debug.md")

CONCURRENT_CALLS = """
import json
from contextlib import suppress
from functools import partial

import sentry_sdk
import trio

from swimring import Overloaded, Reminder, Request, SwimringError, open_node

events, reminded = [], trio.Event()


class Collector(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            events.append((event["exception"]["values"][-1]["value"], event.get("user", {}).get("id")))
            if events[-1][0] == "of a reminder":
                reminded.set()


sentry_sdk.init = partial(sentry_sdk.init, transport=Collector(), auto_enabling_integrations=False)
from shop import app

keys, begun, all_begun = app.own_keys(int, replicas=0), [], trio.Event()


@app.on("fail")
async def fail(request: Request) -> None:
    sentry_sdk.set_user({"id": request.key})
    begun.append(request.key)
    if len(begun) == 12:
        all_begun.set()
    await all_begun.wait()
    raise ValueError(request.key)


@app.on("refuse")
async def refuse(request: Request) -> None:
    raise Overloaded("busy")


@app.on("pass_on")
async def pass_on(request: Request) -> None:
    await request.node.request({"ns": "shop", "cmd": request.key, "key": "inner"})


@app.on("remind")
async def remind(request: Request) -> None:
    sentry_sdk.set_user({"id": "of the call"})
    await keys.of(request).remind("later", after=0)


@keys.on_reminder("later", once=False)
async def later(request: Request, reminder: Reminder) -> None:
    if not reminded.is_set():
        raise ValueError("of a reminder")


async def call(node, cmd, key):
    with suppress(SwimringError, ValueError):
        await node.request({"ns": "shop", "cmd": cmd, "key": key})


async def main():
    async with open_node(app, listen="127.0.0.1:0", join=[]) as node:
        async with trio.open_nursery() as nursery:
            for user in "abcdefghijkl":
                nursery.start_soon(call, node, "fail", user)
        await call(node, "share", "without its arguments")
        await call(node, "pass_on", "refuse")
        await call(node, "pass_on", "missing")
        await call(node, "remind", "k")
        assert events
        await reminded.wait()


trio.run(main)
print(json.dumps(events))
"""


@pytest.fixture
def python(tmp_path):
    for kind, block in blocks_of(PAGE):
        edit(tmp_path, kind, block)

    def run(*arguments):
        variables = {**ENVIRONMENT, "SENTRY_DSN": ""}
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=tmp_path,
            env=variables,
            capture_output=True,
            text=True,
            check=False,
            timeout=HANGS,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


def test_sentry_gets_each_error_once_with_the_user_of_its_own_call(python):
    *of_calls, of_reminder = json.loads(python("-c", CONCURRENT_CALLS))
    assert sorted(of_calls) == [[user, user] for user in "abcdefghijkl"]
    assert of_reminder == ["of a reminder", None]


@needs("coverage")
def test_coverage_sees_the_handlers_of_simulated_nodes(python):
    for command in re.findall(r"\$ (coverage .*)", PAGE):
        python("-m", *command.split())
    measured = json.loads(python("-m", "coverage", "json", "-o", "-"))["files"]["shop.py"]["functions"]["share"]
    assert measured["executed_lines"]
    assert not measured["missing_lines"]
