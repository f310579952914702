"""Run the commands of the pages in docs/howto, each machine in its own network namespace.

The commands of a block run line by line. `NOT_RUN` has the pages whose commands cannot run here. Their Python code is
run by tests/house/test_howto.py.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path
from textwrap import dedent
from typing import TYPE_CHECKING

import pytest
import trio

from tests.support.suite.hanging import HANGS
from tests.support.suite.page_files import with_its_tests
from tests.support.system.fork_server import without_shell
from tests.support.system.network_namespaces import Wires, open_wires, why_not
from tests.support.system.processes import environment, started

if TYPE_CHECKING:
    from collections.abc import Iterator
    from contextlib import AbstractAsyncContextManager

    from tests.support.system.processes import Running

ROOT = Path(__file__).parents[2]
PAGES = ROOT / "docs" / "howto"
RUN = {
    "change-a-class", "compose-kubernetes-systemd", "find-a-slow-call", "secrets-and-tls",
    "watch-and-alert", "when-something-is-stuck",
}  # fmt: skip
WITH_OTHER_PROGRAMS = {
    "back-up-restore-and-copy", "find-nodes-by-dns", "generate-a-client", "live-pages", "open-it-to-browsers",
    "pause-and-erase-a-tenant", "roll-without-downtime", "ship-it", "spread-over-database-servers",
}  # fmt: skip
"""These run in test_restore_drill.py, test_other_programs.py, test_the_way_to_production.py, test_mongodb_shards.py
and test_law_of_paused_queues.py."""
NOT_RUN = {
    "build-a-room": "it has no commands, and test_howto.py runs its tests",
    "control-web-access": "it has no commands, and test_howto.py runs its tests",
    "debug": "tests/libraries/test_debugging.py follows it, and test_dev.py stops in the debugger",
    "erase-a-persons-data": "tests/simulation/workflows/test_erasure.py follows it",
    "grow-the-database": "tests/storage/test_partitions.py runs its statements",
    "guard-and-audit-calls": "test_howto.py runs its tests",
    "keep-an-agents-chat": "tests/libraries/test_agents_chat.py follows it",
    "make-a-busy-key-faster": "it has no commands",
    "run-blocking-work": "it has no commands",
    "serve-devices-over-tcp": "it has no commands",
    "run-in-a-web-server": "they start hypercorn, which tests/integration/test_web_workers.py does with its program",
    "serve-a-large-room": "it has no commands; test_large_room.py and test_large_rooms.py run its programs",
    "use-asyncio-libraries": "test_asyncio_libraries.py runs its program on a real PostgreSQL",
    "work-beside-your-tables": "test_own_tables.py runs its program on a real PostgreSQL",
}
"""Pages whose commands are not run here, with the reason."""


def commands_of(page: str) -> list[str]:
    """Return the command lines in the code blocks of a page, or of ``PAGE#Heading``, without comments."""
    name, _, heading = page.partition("#")
    text = (PAGES / f"{name}.md").read_text()
    text = text.split(f"\n## {heading}\n")[1].partition("\n## ")[0] if heading else text
    fenced = re.findall(r"^ *```(\S*)\n(.*?)^ *```$", text, re.M | re.S)
    blocks = [block for kind, block in fenced if kind in {"", "text", "console", "sh"}]
    lines = (line.removeprefix("$ ") for block in blocks for line in dedent(block).splitlines())
    return [
        line.partition("  #")[0].partition(" # ")[0].strip() for line in lines if re.match("swimring |python ", line)
    ]


def file_of(page: str, kind: str) -> str:
    """Return the content of the code block with that language."""
    found = re.search(rf"^( *)```{kind}\n(.*?)^ *```$", (PAGES / f"{page}.md").read_text(), re.M | re.S)
    assert found is not None
    return dedent(found[2])


class Machine:
    """A network namespace with a folder, which records the commands typed there."""

    def __init__(self, wires: Wires, number: int, folder: Path, typed: list[str]) -> None:
        self.folder = folder / f"machine{number + 1}"
        self.folder.mkdir()
        shutil.copy(ROOT / "examples" / "hello.py", self.folder)
        self._prefix = wires.place(number)
        self._typed = typed
        programs = folder / "bin"
        if not programs.exists():
            programs.mkdir()
            for name, more in (("swimring", " -m swimring"), ("python", "")):
                (programs / name).write_text(f'#!/bin/sh\nexec {sys.executable}{more} "$@"\n')
                (programs / name).chmod(0o755)
        own = {name: value for name, value in environment().items() if not name.startswith("SWIMRING_")}
        self._environ = {**own, "PATH": f"{programs}:{os.environ['PATH']}"}

    async def type(self, line: str, **environ: str) -> str:
        """Run a command that succeeds; return its output."""
        self._typed.append(line)
        done = await trio.run_process(
            [*self._prefix, *(without_shell(line) or ["sh", "-c", line])],
            cwd=self.folder, env={**self._environ, **environ}, check=False, capture_stdout=True, capture_stderr=True,
        )  # fmt: skip
        assert done.returncode == 0, (line, done.stdout, done.stderr)
        return done.stdout.decode()

    def go_on(self, line: str, **environ: str) -> AbstractAsyncContextManager[Running]:
        """Run a command until the end of the block."""
        self._typed.append(line)
        command = without_shell(line) or ("sh", "-c", f"exec {line}")
        return started(prefix=self._prefix, command=command, environ=self._environ | environ, cwd=self.folder)


@pytest.fixture
def typed() -> list[str]:
    return []


@pytest.fixture
def machines(tmp_path: Path, typed: list[str]) -> Iterator[list[Machine]]:
    """Machines with the addresses 10.0.0.1 to 10.0.0.3."""
    if (reason := why_not()) is not None:
        pytest.skip(reason)
    with open_wires(["left"] * 3, network="10.0.0") as wires:
        yield [Machine(wires, number, tmp_path, typed) for number in range(3)]


def test_each_page_is_run_or_has_a_reason() -> None:
    assert {page.stem for page in PAGES.glob("*.md")} == RUN | WITH_OTHER_PROGRAMS | NOT_RUN.keys()
    for page in RUN:
        assert commands_of(page)
    for page in NOT_RUN:
        assert not [line for line in commands_of(page) if line.startswith("swimring ")]


async def test_secrets_and_tls(machines: list[Machine], typed: list[str]) -> None:
    machine, page = machines[0], "secrets-and-tls"
    make, serve, members, certify, serve_tls, call = commands_of(page)
    with trio.fail_after(HANGS):
        await machine.type(make)
        async with machine.go_on(serve) as node:
            await node.wait_address()
            assert "10.0.0.1:7979" in await machine.type(members)
            await machine.type(make.replace("ring.secret", "new.secret"))
            environ = {"SWIMRING_JOIN": "10.0.0.1:7979", "SWIMRING_SECRET_FILE": "ring.secret"}
            await machine.type("swimring keys add new.secret", **environ)
            row = (await machine.type("swimring keys list", **environ)).split()
            old, new = row[-2].rstrip(","), row[-1]
            await machine.type(f"swimring keys use {new}", **environ)
            await machine.type(
                f"swimring keys remove {old}", SWIMRING_JOIN="10.0.0.1:7979", SWIMRING_SECRET_FILE="new.secret"
            )
        (machine.folder / "access.toml").write_text(file_of(page, "toml"))
        program = (machine.folder / "hello.py").read_text().replace('"hello"', '"inventory"')
        (machine.folder / "stock.py").write_text(program.replace('"visit"', '"restock"'))
        options = await machine.type(certify)
        assert f"{certify}\n{options}" in (PAGES / f"{page}.md").read_text()
        async with machine.go_on(serve_tls.replace("<those options>", options.strip())) as node:
            await node.wait_address()
            refusal = await machine.type(f"! {call} 2>&1", SWIMRING_JOIN="127.0.0.1:7979")
            assert refusal.endswith("refuses: orders may not call inventory/restock\n")
    assert set(typed) >= set(commands_of(page)) - {serve_tls, call}


async def test_watch_and_alert(machines: list[Machine], typed: list[str]) -> None:
    machine, page = machines[0], "watch-and-alert"
    shutil.copy(machine.folder / "hello.py", machine.folder / "shop.py")
    (serve,) = commands_of(page)
    with trio.fail_after(HANGS):
        async with machine.go_on(serve) as node:
            await node.wait_said("can be watched at http://127.0.0.1:8079")
            fetch = (
                "from urllib.request import urlopen; print(urlopen('http://127.0.0.1:8079/metrics').read().decode())"
            )
            assert 'swimring_members{state="alive"} 1.0' in await machine.type(f'python -c "{fetch}"')
    assert (PAGES / f"{page}.md").read_text().count("127.0.0.1:8079") == 2
    assert serve in typed


async def test_find_a_slow_handler(machines: list[Machine], typed: list[str]) -> None:
    machine, page = machines[0], "find-a-slow-call"
    top, members, trace = commands_of(page)
    with trio.fail_after(HANGS):
        async with machine.go_on("swimring run hello:app") as node:
            await node.wait_address()
            async with machine.go_on(trace) as tracing:
                await tracing.wait_said("its calls for 30 s")
                await machine.type("swimring call hello visit --key customer-1")
                assert " ms  ok" in await tracing.wait_said("hello:visit")
            assert "hello.visit" in await machine.type(top)
            assert "lag" in await machine.type(members)
    assert set(typed) >= set(commands_of(page))


async def test_change_a_class(machines: list[Machine], typed: list[str]) -> None:
    """The old class stores an order. The new one reads it, in the running cluster and in an export."""
    machine, page = machines[0], "change-a-class"
    text = with_its_tests(PAGES / f"{page}.md")
    for name, code in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", text, re.DOTALL):
        deploys = "\nold, app = program(Before, euro=1), program(FirstDeploy, euro=100)\n" * (name == "orders.py")
        (machine.folder / name).write_text(code + deploys)
    check_cluster, export, check_export = commands_of(page)
    with trio.fail_after(HANGS):
        async with machine.go_on("swimring run orders:old --listen 10.0.0.1 --insecure --storage o.sqlite") as node:
            await node.wait_address()
            await machine.type("swimring call orders tip --key k7 --join 10.0.0.1")
            assert "problems: 0" in await machine.type(check_cluster)
            await machine.type(export, SWIMRING_JOIN="10.0.0.1")
        assert "problems: 0" in await machine.type(check_export)
    assert set(typed) >= set(commands_of(page))


async def test_compose_kubernetes_systemd(machines: list[Machine], typed: list[str]) -> None:
    """Its other commands need Docker, Kubernetes or systemd; tests/house/test_deploy.py holds its files."""
    machine, (run,) = machines[0], commands_of("compose-kubernetes-systemd#The dashboard behind nginx")
    shutil.copy(ROOT / "examples" / "ticker.py", machine.folder)
    ask = (
        "from urllib.request import Request, urlopen;"
        " print(urlopen(Request('http://127.0.0.1:8079/livez', headers={'Host': 'ticker.example.org'})).status)"
    )
    with trio.fail_after(HANGS):
        async with machine.go_on(run) as node:
            await node.wait_address()
            assert await machine.type(f'python -c "{ask}"') == "200\n"
    assert set(typed) >= set(commands_of("compose-kubernetes-systemd"))


SHOP_WITHOUT_MAIL = """
from swimring import Service

app = Service("shop")

@app.own_keys(int, replicas=0).on_reminder("mail", once=False)
async def mail(request, reminder):
    raise ConnectionError  # so the reminder stays until it is dropped
"""
PARKED_MAIL = """\
{"format": "swimring states", "version": 1, "service": "shop"}
{"key": "ada", "state": 0, "reminders": [{"name": "mail", "id": "7", "due": 0, "lost": 7, "parked": true}]}
{"exported": 1}
"""


async def test_when_something_is_stuck(machines: list[Machine]) -> None:
    """The key has a parked reminder. test_stuck_commands.py has calls that hang."""
    machine, page = machines[0], "when-something-is-stuck"
    (machine.folder / "shop.py").write_text(SHOP_WITHOUT_MAIL)
    (machine.folder / "shop.jsonl").write_text(PARKED_MAIL)
    with trio.fail_after(HANGS):
        async with machine.go_on("swimring run shop:app") as node:
            await node.wait_said(" in cluster ")
            await machine.type("swimring state import shop.jsonl")
            of_queues = commands_of(f"{page}#A queue is stuck")  # tests/dashboard/test_failing_work.py types these
            lines = [line for line in commands_of(page) if line not in of_queues]
            *_, listed, revived, dropped = [await machine.type(line) for line in lines]
    text = (PAGES / f"{page}.md").read_text()
    assert "after state restart --parked" in listed
    assert f"--parked\n{revived}```" in text
    assert f"--id 7\n{dropped}```" in text
