"""``swimring dev`` in a terminal: keys, reload under load, shutdown."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import trio

from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import (
    HELLO,
    STUCK,
    environment,
    in_terminal,
    open_pidfd,
    started,
    swimring,
    swimring_json,
)

if TYPE_CHECKING:
    from tests.support.system.processes import Running


COUNTER = """
from swimring import Request, Service

app = Service("counter")

@app.on("say")
async def say(request: Request) -> str:
    return "{answer}"
"""


async def serving(dev: Running, label: str) -> tuple[str, int]:
    """Wait until a node serves; return its address and process id."""
    line = await dev.wait_line(f"* {label} serves at ")
    found = re.search(r"serves at ([^ ,]+), process (\d+)", line)
    assert found
    return found[1], int(found[2])


def lives(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError:
        return False
    return state != "Z"


async def statuses(address: str) -> dict[str, str]:
    return {member["name"]: member["status"] for member in await swimring_json("members", "--join", address)}


async def test_the_keys_of_dev_kill_drain_freeze_heal_and_add_nodes(cluster: str) -> None:
    with trio.fail_after(HANGS):
        async with in_terminal("dev", HELLO, "-n", "2", "--cluster", cluster) as dev:
            _, first = await serving(dev, "n1")
            address, second = await serving(dev, "n2")
            assert "dashboard at http://127.0.0.1:" in dev.said
            assert not [word for word in ("joined", "alive", "runs on") if word in dev.said]
            await dev.wait_said("keys: 1-9 choose a node")
            await dev.press("k")
            await dev.wait_said("n1 is killed: kill -9")
            await dev.wait_said("n1 has ended, killed by signal 9")
            assert not lives(first)
            await dev.press("a")
            await dev.wait_said("n1 is started")
            dev.said = dev.raw = ""
            address, third = await serving(dev, "n1")
            assert (await statuses(address))["n1"] == "alive"
            await dev.press("2p")
            await dev.wait_said("n2 is chosen")
            await dev.wait_said("n2 is paused")
            await dev.wait_said("n2 dead")  # logged by n1
            await dev.press("h")
            await dev.wait_said("n2 goes on")
            await dev.wait_said("n2 alive")
            await dev.press("d")
            await dev.wait_said("n2 has ended, status 0")
            await dev.press("q")
            assert await dev.wait_ended() == 0
            assert (dev.said.count("leaves"), dev.said.count(" left")) == (1, 0)
            assert not [pid for pid in (first, second, third) if lives(pid)]
            assert "Traceback" not in dev.said


async def test_a_changed_file_restarts_the_nodes_one_at_a_time_and_no_call_fails(cluster: str, tmp_path: Path) -> None:
    file = tmp_path / "counter_app.py"
    file.write_text(COUNTER.format(answer="before"))
    answers: list[str] = []

    async def load(address: str, changed: trio.Event) -> None:
        async with connect(address, cluster=cluster) as mesh:
            number = 0
            while answers.count("after") < 300:
                number += 1
                answers.append(await mesh.request({"ns": "counter", "cmd": "say", "key": f"k{number}"}))
                if number == 100:
                    changed.set()
                await trio.sleep(0.005)  # or the calls would take the processors from the nodes that start

    with trio.fail_after(HANGS):
        async with started("dev", f"{file}:app", "-n", "3", "--cluster", cluster, "--reload") as dev:
            before = [await serving(dev, label) for label in ("n1", "n2", "n3")]
            async with trio.open_nursery() as nursery:
                changed = trio.Event()
                nursery.start_soon(load, before[0][0], changed)
                await changed.wait()
                file.write_text("this is no Python")
                await dev.wait_said("it does not load: the nodes go on")
                assert "SyntaxError" in dev.said
                file.write_text(COUNTER.format(answer="after"))
                await dev.wait_said("* reloaded")
            assert not [pid for _, pid in before if lives(pid)]
            assert "before" in answers  # and `load` would have raised if a call had failed
            dev.signal(signal.SIGINT)
            assert await dev.wait_ended() == 0


WITH_TASK = """
import sys, trio, swimring

app = swimring.Service("worker")

@app.task
async def work(node):
    print("{version} begins", file=sys.stderr)
    try:
        await trio.sleep_forever()
    finally:
        print("{version} ends", file=sys.stderr)
"""


async def test_a_reload_replaces_the_tasks_of_a_service(cluster, tmp_path):
    (tmp_path / "app.py").write_text(WITH_TASK.format(version="first"))
    with trio.fail_after(HANGS):
        async with started("dev", "app:app", "-n", "1", "--cluster", cluster, "--reload", cwd=tmp_path) as dev:
            await serving(dev, "n1")
            await dev.wait_said("first begins")
            (tmp_path / "app.py").write_text(WITH_TASK.format(version="second"))
            for line in ("first ends", "second begins", "* reloaded"):
                await dev.wait_said(line)
            dev.signal(signal.SIGTERM)
            assert await dev.wait_ended() == 0


async def test_a_second_signal_ends_dev_and_its_nodes_at_once(cluster: str, tmp_path: Path) -> None:
    (tmp_path / "stuck_app.py").write_text(STUCK)
    with trio.fail_after(HANGS):
        async with started("dev", f"{tmp_path / 'stuck_app.py'}:app", "-n", "1", "--cluster", cluster) as dev:
            address, pid = await serving(dev, "n1")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(swimring, "call", "stuck", "block", "--join", address)
                await dev.wait_said("blocked")
                dev.signal(signal.SIGINT)
                await dev.wait_said("all drain and leave")
                dev.signal(signal.SIGTERM)
                assert await dev.wait_ended() == 130
                assert not lives(pid)
                assert "Traceback" not in dev.said
                nursery.cancel_scope.cancel()


async def test_nodes_leave_when_their_parent_is_killed(cluster: str) -> None:
    with trio.fail_after(HANGS):
        async with started("dev", HELLO, "-n", "1", "--cluster", cluster) as dev:
            _, pid = await serving(dev, "n1")
            end = open_pidfd(pid)
            dev.signal(signal.SIGKILL)
            await trio.lowlevel.wait_readable(end)
            os.close(end)


async def test_a_frozen_node_ends_when_its_parent_is_killed(cluster: str) -> None:
    with trio.fail_after(HANGS):
        async with in_terminal("dev", HELLO, "-n", "1", "--cluster", cluster) as dev:
            _, pid = await serving(dev, "n1")
            await dev.press("p")
            await dev.wait_said("n1 is paused")
            end = open_pidfd(pid)
            dev.signal(signal.SIGKILL)
            await trio.lowlevel.wait_readable(end)
            os.close(end)


@pytest.mark.parametrize(
    ("source", "message"),
    [("import nowhere_at_all", "nowhere_at_all"), ("app = 5", "declares no Service"), ("(", "SyntaxError")],
)
async def test_dev_prints_the_error_of_a_broken_module_and_starts_no_node(
    tmp_path: Path, source: str, message: str
) -> None:
    (tmp_path / "broken_app.py").write_text(source)
    with trio.fail_after(HANGS):
        async with started("dev", f"{tmp_path / 'broken_app.py'}:app") as dev:
            assert await dev.wait_ended() == 2
            assert message in dev.said
            assert "serves" not in dev.said
            assert dev.said.count("File ") <= 1


async def test_a_signal_interrupts_the_loading_of_a_module(tmp_path: Path) -> None:
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    port = listener.socket.getsockname()[1]
    (tmp_path / "slow_app.py").write_text(f"import socket\nsocket.create_connection(('127.0.0.1', {port})).recv(1)\n")
    with trio.fail_after(HANGS):
        async with listener, started("dev", f"{tmp_path / 'slow_app.py'}:app", "-n", "1") as dev:
            async with await listener.accept():
                dev.signal(signal.SIGTERM)
                assert await dev.wait_ended() == 0
            assert dev.said == ""


TALKER = """
import trio
from swimring import Service

app = Service("talker")

@app.task
async def talk(node) -> None:
    while True:
        print("still here", flush=True)
        await trio.sleep(0.2)
"""


@pytest.mark.parametrize("options", [(), ("--json",)], ids=["for people", "for programs"])
async def test_dev_ends_without_a_traceback_when_stdout_is_closed(cluster, tmp_path, options) -> None:
    # Only the line after a failed write shows the closed pipe, and the two lines of a start can come at once.
    (file := tmp_path / "talker.py").write_text(TALKER)
    command = [sys.executable, "-m", "swimring", "dev", f"{file}:app", "-n", "2", "--cluster", cluster, *options]
    with trio.fail_after(HANGS):
        process = await trio.lowlevel.open_process(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment()
        )
        assert process.stdout is not None
        assert process.stderr is not None
        await process.stdout.aclose()
        assert b"".join([chunk async for chunk in process.stderr]) == b""
        assert await process.wait() == 1


async def test_a_breakpoint_in_a_handler_gets_the_terminal_and_gives_it_back(cluster: str, tmp_path: Path) -> None:
    source = COUNTER.replace('return "{answer}"', 'answer = "before"\n    breakpoint()\n    return answer')
    (file := tmp_path / "stopping_app.py").write_text(source)
    answers = []

    async def call() -> None:
        async with connect(address, cluster=cluster) as mesh:
            answers.append(await mesh.request({"ns": "counter", "cmd": "say"}))

    with trio.fail_after(HANGS):
        async with in_terminal("dev", f"{file}:app", "-n", "1", "--cluster", cluster) as dev:
            address, _ = await serving(dev, "n1")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(call)
                await dev.wait_said("-> ")
                dev.said = dev.raw = ""
                await dev.press("p answer.upper()\n")
                await dev.wait_said("'BEFORE'")
                await dev.press("answer = 'changed'\nc\n")
            assert answers == ["changed"]
            await dev.wait_said("keys: 1-9 choose a node")
            await dev.press("q")
            assert await dev.wait_ended() == 0


SCRIBBLER = """
from swimring import Request, Service

app = Service("notes")
notes = app.own_keys(list[str], replicas=0)

@app.on("scribble", shared=True)
async def scribble(request: Request) -> list[str]:
    notes.of(request).state.append("lost")
    return notes.of(request).state
"""
GRID = """
from swimring import Request, Service

app = Service("grids")
grids = app.own_keys(list[list[int]], replicas=0)

@app.on("clear", once=True)
async def clear(request: Request) -> None:
    grids.of(request).state = [[0]] * 2
"""


async def test_dev_logs_a_state_that_would_come_back_changed(cluster: str, tmp_path: Path) -> None:
    (tmp_path / "grids.py").write_text(GRID)
    with trio.fail_after(HANGS):
        async with in_terminal("dev", f"{tmp_path / 'grids.py'}:app", "-n", "1", "--cluster", cluster) as dev:
            address, _ = await serving(dev, "n1")
            await swimring("call", "grids", "clear", "--key", "a", "--join", address)
            await dev.wait_said("shares an object of class list")
            await dev.press("q")
            assert await dev.wait_ended() == 0


async def test_dev_logs_a_change_in_a_shared_handler(cluster: str, tmp_path: Path) -> None:
    (tmp_path / "notes.py").write_text(SCRIBBLER)
    with trio.fail_after(HANGS):
        async with in_terminal("dev", f"{tmp_path / 'notes.py'}:app", "-n", "1", "--cluster", cluster) as dev:
            address, _ = await serving(dev, "n1")
            await swimring("call", "notes", "scribble", "--key", "a", "--join", address)
            await dev.wait_said("notes:scribble ran, which has shared=True")
            await dev.press("q")
            assert await dev.wait_ended() == 0


LATE_IMPORTS = """
from contextlib import asynccontextmanager
from pathlib import Path
from swimring import Request, Service

app = Service("late")

@app.resource
@asynccontextmanager
async def files(node):
    import helper
    Path("made.html").write_text(Path("page.html").read_text())
    yield Path("made.html").read_text()
"""


async def test_only_files_of_the_program_reload_and_the_only_node_outlasts_each_reload(cluster, tmp_path):
    for name, text in {"app.py": LATE_IMPORTS, "helper.py": "", "page.html": ""}.items():
        (tmp_path / name).write_text(text)
    with trio.fail_after(HANGS):
        async with started("dev", "app:app", "-n", "1", "--cluster", cluster, "--reload", cwd=tmp_path) as dev:
            await serving(dev, "n1")
            for unused, name, text, outcome in [
                ("test_app.py", "page.html", "new", "* reloaded"),
                ("script.py", "helper.py", "import missing", "n1 did not start"),
                ("notes.html", "missing.py", "", "* reloaded"),
            ]:
                dev.said = ""
                (tmp_path / unused).write_text("")
                (tmp_path / name).write_text(text)
                await dev.wait_said(outcome)
                assert re.findall("changed: (.*)", dev.said) == [name]
                assert "Ctrl-C" not in dev.said
            dev.signal(signal.SIGTERM)
            assert await dev.wait_ended() == 0


async def test_a_reload_starts_a_killed_node_and_each_name_keeps_its_ports(tmp_path):
    alone = ["unshare", "-rn", "sh", "-c", 'ip link set lo up && exec "$@"', "-"]  # other tests take default ports
    if (await trio.run_process(["env", *alone, "true"], check=False)).returncode:
        pytest.skip("this system gives no network namespace")

    async def check_ports():
        for number in range(3):
            line = await dev.wait_said(f"* n{number + 1} serves at ")
            assert re.findall(r":(\d+)", line) == [str(7979 + number), str(8079 + number)]

    (tmp_path / "app.py").write_text(COUNTER)
    with trio.fail_after(HANGS):
        async with started("dev", "app:app", "--reload", cwd=tmp_path, prefix=alone) as dev:
            await check_ports()
            os.kill((await serving(dev, "n1"))[1], signal.SIGKILL)
            await dev.wait_said("n1 has ended")
            dev.said = ""
            (tmp_path / "app.py").write_text(COUNTER + "\n")
            await check_ports()


async def test_without_a_temporary_folder_dev_starts_without_its_debugger(cluster, tmp_path):
    program = "import tempfile, swimring.cli; tempfile._candidate_tempdir_list = list; swimring.cli.main()"
    with trio.fail_after(HANGS):
        async with started(
            "dev", HELLO, "-n", "1", "--cluster", cluster, command=[sys.executable, "-c", program]
        ) as dev:
            await dev.wait_said("breakpoint() opens no debugger")
            await serving(dev, "n1")


def children_of(dev):
    lists = Path(f"/proc/{dev.process.pid}/task").glob("*/children")
    return {int(pid) for file in lists for pid in file.read_text().split()}


IN_EACH_SPARE = """
import os
if "_SWIMRING_DEV_SPARE" in os.environ:
    print("a spare begins", flush=True)
    from swimring.cli.running import spares

    def has_changed(path, *, since, check=spares._has_changed):
        is_shared = path.is_file() and path.stat().st_nlink > 1
        return path.stat().st_mtime >= since if is_shared else check(path, since=since)

    spares._has_changed = has_changed
"""


def announcing_spares(folder):
    """Return an environment in which each spare prints a line, and outlasts the installations of other environments.

    uv shares files by hard links. A further link changes the ``st_ctime`` of a library, which looks like an upgrade.
    """
    (folder / "sitecustomize.py").write_text(IN_EACH_SPARE)
    variables = environment()
    return {**variables, "PYTHONPATH": f"{folder}:{variables['PYTHONPATH']}"}


NOTES_ITS_IMPORT = """
import os, sys, swimring
app = swimring.Service("versions")
print("version {} in", os.getpid(), file=sys.stderr)
"""


async def test_a_reload_uses_waiting_processes_and_no_stale_bytecode_and_a_killed_dev_leaves_none(cluster, tmp_path):
    def save(version):
        """Each version has the same size and the same time."""
        (new := tmp_path / "new").write_text(NOTES_ITS_IMPORT.format(version))
        os.utime(new, (1e9, 1e9))
        new.replace(tmp_path / "app.py")

    async def wait_for_spares():
        while dev.said.count("a spare begins") < 2:
            await dev.wait_more()

    variables = {**announcing_spares(tmp_path), "PYTHONDONTWRITEBYTECODE": ""}
    arguments = "dev", "app:app", "-n", "1", "--cluster", cluster, "--reload"
    save(1)
    with trio.fail_after(HANGS):
        async with started(*arguments, cwd=tmp_path, environ=variables) as dev:
            _, old = await serving(dev, "n1")
            await wait_for_spares()
            spares = children_of(dev) - {old}
            dev.said = ""
            save(2)
            await dev.wait_said("* reloaded")
            assert set(re.findall(r"version (\d) in (\d+)", dev.said)) == {("2", str(pid)) for pid in spares}
            await wait_for_spares()
            ends = [open_pidfd(pid) for pid in children_of(dev)]
            assert len(ends) == 3
            dev.signal(signal.SIGKILL)
            for end in ends:
                await trio.lowlevel.wait_readable(end)
                os.close(end)


async def test_with_several_nodes_a_breakpoint_gets_advice_and_a_late_command_is_no_key(cluster, tmp_path):
    (tmp_path / "app.py").write_text(COUNTER.replace("    return", "    breakpoint()\n    return"))
    with trio.fail_after(HANGS):
        async with in_terminal("dev", "app:app", "-n", "2", "--cluster", cluster, cwd=tmp_path) as dev:
            nodes = {label: await serving(dev, label) for label in ("n1", "n2")}
            async with trio.open_nursery() as nursery:
                nursery.start_soon(swimring, "call", "counter", "say", "--join", nodes["n1"][0])
                advice = await dev.wait_line("Debug with -n 1")
                await dev.wait_said("(Pdb) ")
                [other] = [pid for label, (_, pid) in nodes.items() if label not in advice]
                end = open_pidfd(other)
                os.kill(other, signal.SIGKILL)
                await trio.lowlevel.wait_readable(end)
                os.close(end)
                await dev.press("p 'still ' + 'here'\n")
                await dev.wait_said("still here")
                assert "has ended" not in dev.said
                dev.said = dev.raw = ""
                await dev.press("c\n")
                await dev.wait_said("has ended")
            await dev.wait_said("keys: 1-9 choose a node")
            await dev.press("p request.key\n")
            await dev.wait_said("this line of text is ignored")
            assert "is paused" not in dev.said


SETS_A_VARIABLE = """
import os, sys, swimring
os.environ["OTEL_PROPAGATORS"] = "baggage"
print("the variable is set", "too late" if "fastapi" in sys.modules else "in time", flush=True)
app = swimring.Service("variables")
"""


async def test_at_a_reload_a_program_sets_the_variables_of_the_web_libraries_before_their_import(cluster, tmp_path):
    (tmp_path / "app.py").write_text(COUNTER)
    arguments = "dev", "app:app", "-n", "1", "--cluster", cluster, "--reload", "--http", "0"
    with trio.fail_after(HANGS):
        async with started(*arguments, cwd=tmp_path) as dev:
            await serving(dev, "n1")
            (tmp_path / "app.py").write_text(SETS_A_VARIABLE)
            assert (await dev.wait_said("the variable is set")).endswith("in time")


WEB_PROGRAM = """
import os, swimring
{patch}
import fastapi.responses, starlette.responses
app = swimring.Service("patches")
web = fastapi.FastAPI()

@web.get("/")
async def index(count: int = 0) -> dict[str, int]:
    return dict(count=count)

is_same = fastapi.responses.JSONResponse is starlette.responses.JSONResponse
print("version {version}:", "same answers" if is_same else "other answers", "in", os.getpid(), flush=True)
"""
PATCH = """
import starlette.responses
starlette.responses.JSONResponse = type("Patched", (starlette.responses.JSONResponse,), {})
"""


@pytest.mark.slow
@pytest.mark.parametrize("patch", [PATCH, ""], ids=["patched", "plain"])
async def test_a_patch_of_starlette_holds_after_each_reload_and_others_keep_their_spares(cluster, tmp_path, patch):
    (tmp_path / "app.py").write_text(WEB_PROGRAM.format(patch=patch, version=1))
    arguments = "dev", "app:app", "-n", "1", "--cluster", cluster, "--reload", "--http", "0", "--web", "app:web"
    with trio.fail_after(2 * HANGS):
        async with started(*arguments, cwd=tmp_path, environ=announcing_spares(tmp_path)) as dev:
            await serving(dev, "n1")
            while dev.said.count("a spare begins") < 2:  # that of the node, and that of the check
                await dev.wait_more()
            before = children_of(dev)
            (tmp_path / "app.py").write_text(WEB_PROGRAM.format(patch=patch, version=2))
            line = await dev.wait_said("version 2:")
            assert "same answers" in line
            assert (int(line.split()[-1]) in before) is not bool(patch)


@pytest.mark.usefixtures("new_interpreters")
async def test_a_killed_dev_leaves_no_check_of_a_program_whose_import_never_ends(tmp_path):
    (tmp_path / "app.py").write_text(f"import sys, time\nprint('hangs', file=sys.stderr)\ntime.sleep({2 * HANGS})")
    with trio.fail_after(HANGS):
        async with started("dev", "app:app", cwd=tmp_path) as dev:
            await dev.wait_said("hangs")
            [end] = [open_pidfd(pid) for pid in children_of(dev)]
            dev.signal(signal.SIGKILL)
            await trio.lowlevel.wait_readable(end)
            os.close(end)


PAGES = """
import fcntl, select, threading
stop = threading.Event()
threading.Thread(target=stop.wait).start()
fcntl.flock(lock := open("lock", "w"), fcntl.LOCK_EX | fcntl.LOCK_NB)

async def web(scope, receive, send):
    print("the input", "has ended" if select.select([0], [], [], 0)[0] else "is open")
    stop.set()
"""


async def test_a_typo_in_the_web_module_stops_no_node_and_its_locks_threads_and_settings_no_reload(cluster, tmp_path):
    (tmp_path / "app.py").write_text(COUNTER)
    (tmp_path / "pages.py").write_text(PAGES)
    arguments = "dev", "app.py", "-n", "1", "--cluster", cluster, "--reload", "--http", "0", "--web", "pages:web"
    with trio.fail_after(HANGS):
        async with started(*arguments, cwd=tmp_path) as dev:
            await serving(dev, "n1")
            assert "is open" in await dev.wait_said("the input"), "a watcher of assets would end"
            (tmp_path / "pages.py").write_text("(")
            await dev.wait_said("it does not load")
            assert "n1 has ended" not in dev.said
            assert dev.said.count("File ") == 1
            reads_setting = "import os\nassert os.environ['SWIMRING_HTTP'] == '0'\n"
            (tmp_path / "pages.py").write_text(reads_setting + PAGES)
            await dev.wait_said("* reloaded")


async def test_a_change_is_seen_beside_unreadable_folders(cluster, tmp_path):
    (tmp_path / "app.py").write_text(f"import part5.code\n{COUNTER}")
    for number in range(12):
        (tmp_path / f"part{number}").mkdir(0o700 if number == 5 else 0)
    (tmp_path / "part5/code.py").touch()
    as_a_user = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"] if os.getuid() == 0 else []
    arguments = "dev", "app:app", "-n", "1", "--cluster", cluster, "--reload"
    with trio.fail_after(HANGS):
        async with started(*arguments, cwd=tmp_path, prefix=as_a_user) as dev:
            await serving(dev, "n1")
            (tmp_path / "part5/code.py").write_text("pass")
            await dev.wait_said("changed: part5/code.py")
