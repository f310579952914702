"""README, the tutorial and the guide, followed from top to bottom as a reader does.

Each command of a console block runs, and has to print the lines below it. ``...`` stands for any text. Ports, process
numbers and durations may differ. `swimring dev` goes on in the first terminal: the lines below it, and a block without
commands, are what that terminal shows among others, and ``^C`` ends it. A block whose first line names a file is
saved, and a diff is applied to ``app.py``, or to the file that ``@@ FILE @@`` names before each of its parts.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.builtin import describe
from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.suite.page_files import DOCS, WAY, blocks_of, edit, project_before
from tests.support.system.fork_server import without_shell
from tests.support.system.processes import environment, started

if TYPE_CHECKING:
    from swimring.identity import Address

ROOT = Path(__file__).parents[2]
FURTHER_GUIDES = [DOCS / "guide" / name for name in ("between-keys.md", "streams.md", "memory.md", "contracts.md")]
PAGES = [ROOT / "README.md", *WAY[:6], *FURTHER_GUIDES]
"""test_the_way_to_production.py follows the last two pages of the way."""
COMMAND_LINE = ROOT / "docs" / "reference" / "command-line.md"
"""Only its introduction can be followed. The later blocks are examples that need a cluster of the reader's own."""
TESTING = ROOT / "docs" / "reference" / "testing.md"
"""All but its introduction can be followed."""
INSTALLS = ("python3 -m venv ", "pip install ", ". .venv/bin/activate", ". ../.venv/bin/activate")
"""Commands that make or enter the environment in which this test runs already. CI runs README's `nox` lines."""


def pattern_of(shown: str) -> str:
    """Return the regular expression for lines that a page shows."""
    pattern = re.escape(shown).replace("\\\n", "\n").replace("\\.\\.\\.\n", "(?:.*\n)*").replace("\\.\\.\\.", ".*")
    pattern = re.sub(r"(?<=127\\\.0\\\.0\\\.1:)\d+|(?<=process\\ )\d+", r"\\d+", pattern)
    return re.sub(r"(?<=\\ in\\ )\d+\\\.\d+s", r"[\\d.]+s.*", pattern)


class Reader:
    def __init__(self, folder: Path, stack: AsyncExitStack) -> None:
        self.folder, self._stack = folder, stack
        self._environment = {**environment(), "COLUMNS": "200"}
        self._environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._first_terminal = None
        self._processes = {}
        """By the number of a process on the page, the real one."""
        self._jobs = []
        """The nodes in the background."""
        self._nodes = 0
        """How many nodes `swimring dev` runs."""
        self.compared = 0

    async def follow(self, block: str) -> None:
        before, *commands = re.split(r"(?m)^\$ ", block)
        if before == "^C\n":
            self._first_terminal.signal(signal.SIGINT)
            await self._first_terminal.wait_ended()
        else:
            await self._read_first_terminal(before)
        for command, _, shown in (one.partition("\n") for one in commands):
            match shlex.split(command):
                case _ if command.startswith(INSTALLS):
                    assert not shown
                case ["cd", name]:
                    self.folder /= name
                case ["kill", "-9", number]:
                    os.kill(self._processes[number], signal.SIGKILL)
                    self._nodes -= 1
                case ["kill", *jobs] if jobs == [f"%{number + 1}" for number in range(len(self._jobs))]:
                    while self._jobs:
                        await self._stop(self._jobs.pop())
                        self._nodes -= 1
                case ["swimring", "lookup", *_]:
                    await self._wait_until_keys_have_moved()  # it shows what any one node knows
                    await self._run(command, shown)
                case ["swimring", "dev", *arguments]:
                    dev = started("dev", *arguments, cwd=self.folder, environ=self._environment)
                    self._first_terminal = await self._stack.enter_async_context(dev)
                    self._stack.push_async_callback(self._stop, self._first_terminal)
                    self._nodes = 3
                    await self._read_first_terminal(shown)
                case ["swimring", "run", *arguments, "2>", _, "&"]:
                    node = started("run", *arguments, cwd=self.folder, environ=self._environment)
                    self._jobs.append(await self._stack.enter_async_context(node))
                    await self._jobs[-1].wait_address()
                    self._nodes += 1
                    await self._wait_until_keys_have_moved()
                case _:
                    await self._run(command, shown)

    async def _stop(self, terminal) -> None:
        if terminal.process.returncode is None:  # the next page needs the ports
            terminal.signal(signal.SIGINT)
            await terminal.wait_ended()

    async def _read_first_terminal(self, shown: str) -> None:
        for line in shown.splitlines():
            while not (found := re.findall(pattern_of(line), self._first_terminal.said)):
                await self._first_terminal.wait_more()
            if number := re.search(r"process (\d+)", line):
                self._processes[number[1]] = int(re.search(r"process (\d+)", found[-1])[1])
            self.compared += 1
        if shown:
            await self._wait_until_keys_have_moved()

    async def _wait_until_keys_have_moved(self) -> None:
        """A node that starts takes its keys in steps of a second. A reader is slower than that, unlike this test.

        The next command may ask any node, so all have to know the end of it.
        """
        for address in await self._wait_settled():
            await self._wait_settled(address)

    async def _wait_settled(self, *address: Address) -> list[Address]:
        """Wait until one node sees each take all its keys; return their addresses."""
        async with connect(*address) as mesh:
            while True:
                active = [one for one in mesh.members if one.status.active]
                if [describe(one)["takes"] for one in active] == ["all"] * self._nodes:
                    return [one.address for one in active]
                await mesh.wait_changed(mesh.members)

    async def _run(self, command: str, shown: str) -> None:
        # On a terminal, curl draws no meter of its progress.
        script = f'curl() {{ command curl --silent --show-error "$@"; echo; }}; {command}'
        errors = subprocess.DEVNULL if command.startswith("python ") else subprocess.STDOUT  # a node logs there
        done = await trio.run_process(
            without_shell(command) or ["bash", "-c", script],
            cwd=self.folder,
            env=self._environment,
            capture_stdout=True,
            stderr=errors,
            check=False,
        )
        printed = re.sub(r"(?m) +$", "", done.stdout.decode())
        assert re.fullmatch(pattern_of(shown), printed), f"$ {command}\n{printed}\nThe page shows:\n{shown}"
        assert bool(done.returncode) == bool(re.search(r"(?m)^swimring: |^\d+ failed|, problems: [1-9]", shown)), (
            command
        )
        self.compared += 1


@pytest.mark.slow
@pytest.mark.parametrize("page", [*PAGES, COMMAND_LINE, TESTING], ids=lambda page: page.stem)
async def test_the_commands_of_a_page_print_what_it_shows(page, tmp_path, request):
    if page.stem == "README":
        request.getfixturevalue("new_interpreters")
    shutil.copytree(ROOT / "examples", tmp_path / "examples", ignore=shutil.ignore_patterns(".*", "__pycache__"))
    text = page.read_text().partition("\n## ")[0] if page == COMMAND_LINE else page.read_text()
    text = text.partition("\n## ")[2] if page == TESTING else text
    if page.stem == "contracts":  # the canary is one of its service
        text += (DOCS / "reference/load.md").read_text().partition("## Deploy a canary")[2].partition("\n## ")[0]
    with trio.fail_after(2 * HANGS):
        async with AsyncExitStack() as stack:
            reader = Reader(await project_before(page, tmp_path) if page in WAY[1:] else tmp_path, stack)
            for kind, block in blocks_of(text):
                edit(reader.folder, kind, block)
                if kind == "console":
                    await reader.follow(block)
    assert reader.compared


@pytest.mark.parametrize(
    ("shown", "printed", "is_same"),
    [
        ("2\n", "4\n", False),
        ("2\n", "2\n2\n", False),
        ("...\n1 passed in 0.61s\n", ".  [100%]\n1 passed in 12.00s\n", True),
        ("...\n1 passed in 0.61s\n", "F\n1 failed in 0.61s\n", False),
        ("n3 at 127.0.0.1:7981\n", "n3 at 127.0.0.1:7979\n", True),
        ("n3 at 127.0.0.1:7981\n", "n2 at 127.0.0.1:7981\n", False),
    ],
)
def test_only_ports_processes_and_durations_may_differ(shown, printed, is_same):
    assert bool(re.fullmatch(pattern_of(shown), printed)) == is_same
