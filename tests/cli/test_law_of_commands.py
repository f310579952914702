"""The law of commands: each reaches what it names, and reports what has happened.

    status 0    the named thing is in the state that was asked for. Only a removal may miss its thing, and then says so
    status 2    nothing was done
    any status  nothing else has changed, stdout has only JSON, and no output has a password or a secret

The commands come from the parser, so a new one fails here until it has a row. Each row is crossed with each
circumstance that applies to it, and one rule judges all cells. It compares the *facts* before and after the command:
those of a simulated cluster, and the files in the working folder.
"""

import json
import shlex
import signal
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from swimring import Channel, ConfigError, DueRecord, Request, Service, open_node
from swimring.builtin import describe
from swimring.cli import main
from swimring.cli.cluster import secret_keys
from swimring.errors import Evicted
from swimring.recipes import NoSuchRun, Step, WorkflowRun, Workflows
from swimring.security.keyring import key_id
from swimring.service import builtin_api
from swimring.state import read_settings
from swimring.storage import database_copy, open_storage
from swimring.testing import SimNode, open_sim_cluster, run_simulation
from tests.support.system.command_table import ASKING, COMMANDS
from tests.support.system.processes import environment
from tests.support.system.simulated_commands import run_simulated
from tests.support.system.trio_thread import open_in_thread

pytestmark = [
    pytest.mark.slow,
    pytest.mark.swimring_allow_gaps,
    # `call` leaves the reader of a damaged file to its event loop, which outside of a simulation is asyncio.
    pytest.mark.filterwarnings("ignore:Async generator 'swimring.cli.cluster.call._chunks':ResourceWarning"),
]

PRIMARY, SPARE, NEW = SECRETS = [bytes([number]) * 32 for number in (0xA1, 0xB2, 0xC3)]
PRIMARY_ID, SPARE_ID, NEW_ID = (key_id(secret).hex() for secret in SECRETS)
PASSWORD = "hunter2x"
URL = f"postgresql://ada:{PASSWORD}@127.0.0.1:1/shop"

# ------------------------------------------------------------------------------------------------------------ the world


@dataclass
class Cart:
    total: int = 0


shop, orders = Service("shop"), Workflows("orders", tries=1)
carts = shop.own_keys(Cart, durable=True, find_by=["total"])
bills = carts.records("bills", int)
bank = {"is_up": False}


@bills.consume()
async def mail_bill(request: Request, record: DueRecord[int]) -> None:
    pass


@shop.on("is_paused", idempotent=True)
async def is_paused(request: Request) -> bool:
    return bills.of(request).is_paused


@shop.on("add", once=True)
async def add(request: Request, cents: int) -> int:
    carts.of(request).state.total += cents
    return carts.of(request).state.total


@shop.on("fill")
async def fill(channel: Channel[int, None]) -> None:
    async for cents in channel:
        await channel.request.node.call(add, "k2", cents)


@shop.on("total", idempotent=True)
async def total(request: Request, code: str = "") -> int:
    return carts.of(request).state.total


async def charge(step: Step) -> int:
    if not bank["is_up"]:
        raise ConnectionError("the bank is down")
    return 1


@orders.workflow("pay")
async def pay(run: WorkflowRun) -> int:
    return await run.step(charge)


PROGRAM = """
import os
from dataclasses import dataclass
from swimring import Request, Service

@dataclass
class Cart:
    total: int = 0

app = Service("shop")
carts = app.own_keys(Cart, replicas=0)

@app.on("total", idempotent=True)
async def total(request: Request, code: str = "") -> int:
    return 0
"""
PRINTS = 'print("loading .env")\nos.write(1, b"a line of a library in C\\n")\n'


def export_of(service):
    lines = [{"format": "swimring states", "version": 1, "service": service}, {"key": "k2", "state": {"total": 7}}]
    return "".join(f"{json.dumps(line)}\n" for line in [*lines, {"exported": 1}])


FILES = {
    "program.py": PROGRAM,
    "test_program.py": "import program\n\nasync def test_starts(cluster):\n    await cluster.start(1, program.app)\n",
    "pytest.ini": "[pytest]\ntrio_mode = true\naddopts = -s -p no:cacheprovider\n",
    "access.toml": '[identities]\nshop = "spiffe://example.org/shop"\n[services.shop]\nrun_by = "shop"\n',
    "new.secret": NEW.hex(),
    "shop.jsonl": export_of("shop"),
    "partly.jsonl": export_of("shop") + export_of("shpo"),
    "cents.jsonl": "3\n4\n",
    "damaged.jsonl": "7\n" + "0\n" * 300 + "{oops\n",
}


async def create_database():
    async with open_storage("old.sqlite", cluster="shop"):
        pass


def read_files():
    return {f"file {path.name}": True for path in Path().iterdir() if path.name not in {"__pycache__", ".swimring"}}


async def read_cluster(nodes):
    facts = {}
    for name, member in nodes.items():
        facts[name] = describe(member.node.me)["takes"] if member.running else "gone"
    first = nodes["n1"].node
    for key in ("k1", "k2"):
        facts[key] = await first.call(total, key)
        facts[f"{key} paused"] = await first.call(is_paused, key)
    for run_id in ("stuck", "ended"):
        facts[f"run {run_id}"] = None
        with suppress(NoSuchRun):
            facts[f"run {run_id}"] = (await orders.status(first, run_id)).status
    other = first.peer("n3")
    facts["secrets"] = await other.call(builtin_api.keys, None)
    for name, setting in read_settings((await other.call(builtin_api.settings, None, {}))["table"]).items():
        if setting.value is not None:
            facts[name] = setting.value
    return facts


# ------------------------------------------------------------------------------------------------------------ the table


@dataclass
class Row:
    line: str
    """The arguments. The name of the thing stands in brackets."""
    asks: dict = field(default_factory=dict)
    """The facts that the command is to change."""
    typo: str = "shpo"
    """A wrong name."""
    if_absent: str | None = None
    """For a removal, or for a setting whose service may come later: the words by which it reports a wrong name."""
    partly: str | None = None
    """Arguments with which the command fails half way."""
    ends: bool = True
    """Whether it ends without a Ctrl-C."""
    needs: str = ""
    """What a simulation cannot give it: a "socket", or a "process"."""


ROWS = {
    "new": Row("[project]", {"file project": True}, typo="No Name"),
    "dev": Row("[program.py]:app -n 1", ends=False, needs="process"),
    "run": Row("[program.py]:app --listen 127.0.0.1:0 --join 127.0.0.1:1 --admin off", ends=False, needs="process"),
    "sim": Row("[test_program.py] --seeds 1 --processes 1", needs="process"),
    "demo": Row("--files 20", needs="process"),
    "schema": Row("[program.py]:app"),
    "completion": Row("[bash]"),
    "certificate": Row("[shop]", {"file certificates": True}),
    "call": Row("[shop] fill --file cents.jsonl", {"k2": 7}, partly="shop fill --file damaged.jsonl"),
    "bench": Row("[shop] total code=8001 --calls 3 --warm-up 0 -c 1"),
    "members": Row(""),
    "ring": Row("[shop]"),
    "lookup": Row("k1 --service [shop]"),
    "tail": Row("", ends=False),
    "top": Row("--once"),
    "calls": Row("[shop]"),
    "trace": Row("k1 --service [shop] --for 1"),
    "doctor": Row("--cluster [shop]", needs="socket"),
    "drain": Row("[n2]", {"n2": "gone"}),
    "cordon": Row("[n2]", {"n2": "cordoned"}),
    "uncordon": Row("[n2]", {"n2": "all"}),
    "evict": Row("[n2]", {"n2": "gone"}),
    "state list": Row("[shop]"),
    "state find": Row("[shop] total=5"),
    "state show": Row("shop [k1]"),
    "state delete": Row("shop [k1]", {"k1": 0}, if_absent='"deleted": false'),
    "state due": Row("[shop]"),
    "state restart": Row("shop [k1]"),
    "state pause": Row("shop bills --prefix [k]", {"k1 paused": True}),
    "state resume": Row("shop [bills] k1", {"k1 paused": False}),
    "state export": Row("[shop]"),
    "state import": Row("[shop.jsonl]", {"k2": 7}, partly="partly.jsonl"),
    "state copy": Row("[old.sqlite] new.sqlite", {"file new.sqlite": True}),
    "state check": Row("[program.py]:app"),
    "contract write": Row("[program.py]:app"),
    "contract check": Row("[program.py]:app"),
    "workflows list": Row("[orders]"),
    "workflows show": Row("orders [stuck]"),
    "workflows retry": Row("orders [stuck]", {"run stuck": "done"}),
    "workflows resolve": Row("orders [stuck] charge --result 1", {"run stuck": "done"}),
    "workflows cancel": Row("orders [stuck] --force", {"run stuck": "cancelled"}),
    "workflows delete": Row("orders [ended]", {"run ended": None}, if_absent='"deleted": false'),
    "keys list": Row(""),
    "keys add": Row("[new.secret]", {"secrets": [PRIMARY_ID, SPARE_ID, NEW_ID]}),
    "keys use": Row(f"[{SPARE_ID}]", {"secrets": [SPARE_ID, PRIMARY_ID]}, typo="0123abcd"),
    "keys remove": Row(f"[{SPARE_ID}]", {"secrets": [PRIMARY_ID]}, typo="0123abcd", if_absent="no node had"),
    "config show": Row("--config [settings.toml]"),
    "config check": Row("[program.py]:app"),
    "config set": Row("rate/[shop] 900", {"rate/shop": 900}, if_absent="no node offers"),
    "config unset": Row("rate/[shop]", {"rate/shop": None}, if_absent="was not set"),
    "config list": Row(""),
}
TAKE_ANY_NAME = {"new", "sim", "doctor"}
"""For these a URL is a valid path or name of a cluster, which they or pytest repeat as it was typed."""
LEAVING_AFTER = (0.0, 0.004, 0.008, 0.016)
"""Seconds into the command. Its connections and requests fall between these."""


def circumstances_of(command):
    row = ROWS[command]
    asks_cluster = command in ASKING and not row.needs
    yield from ("right", "--version 1.2")
    if "[" in row.line:
        yield "mistyped"
    if "[" in row.line and command not in TAKE_ANY_NAME:
        yield "a URL as the name"
    if "program.py" in row.line:
        yield "prints at import"
    if row.partly:
        yield "fails half way"
    if asks_cluster:
        yield from ("a join for nodes", "n2 hangs, then leaves")
        yield from (f"n2 leaves after {seconds} s" for seconds in LEAVING_AFTER)


def is_in_ci(command, circumstance):
    """A cluster takes 0.2 s, and a process more. The release check has all cells."""
    row = ROWS[command]
    if circumstance == "--version 1.2":
        return command in {"run", "drain", "state copy"}
    if row.needs == "process":
        return (command, circumstance) == ("run", "prints at import")
    if command not in ASKING or circumstance in {"prints at import", "fails half way"}:
        return True
    if circumstance == "right":
        return command in {"bench", "drain", "cordon", "evict", "keys remove", "config unset"}
    if circumstance == "mistyped":
        return command in {"keys remove", "config set", "config unset"}
    return "[n2]" in row.line and circumstance in {"a join for nodes", "n2 hangs, then leaves"}


def cells():
    for command in sorted(COMMANDS.keys() & ROWS.keys()):
        for circumstance in circumstances_of(command):
            marks = [] if is_in_ci(command, circumstance) else [pytest.mark.release]
            yield pytest.param(command, circumstance, marks=marks)


def arguments_of(command, circumstance):
    row = ROWS[command]
    words = shlex.split(row.partly if circumstance == "fails half way" else row.line)
    wrong_name = {"mistyped": row.typo, "a URL as the name": URL}.get(circumstance)
    for place, word in enumerate(words):
        before, _, rest = word.partition("[")
        name, _, after = rest.partition("]")
        if name:
            words[place] = before + (wrong_name or name) + after
    return [*command.split(), *words, "--json", *(circumstance.split() if circumstance.startswith("--") else ())]


# ------------------------------------------------------------------------------------------------------- running a cell


async def end_if_evicted(member, task_status, run_node=SimNode._run_node):
    with suppress(Evicted):
        await run_node(member, task_status)


async def in_simulation(command, circumstance, arguments, patch):
    async def leave(member):
        if circumstance == "n2 hangs, then leaves":
            await trio.sleep(1)
            member.resume()
        else:
            await trio.sleep(float(circumstance.split()[-2]))
        with suppress(ConfigError):  # the command has ended it
            await member.drain()

    async def heed_drains(node):  # as `swimring run` does
        await node.wait_drain_asked()
        await nodes[node.name].drain()

    patch.setattr(SimNode, "_run_node", end_if_evicted)
    async with open_sim_cluster(name="shop", secret=[PRIMARY, SPARE]) as cluster:
        started = await cluster.start(3, shop, orders, gradual=False, beside=heed_drains)
        nodes = {member.name: member for member in started}
        await cluster.settled()
        first = nodes["n1"].node
        await first.call(add, "k1", 5)
        bank["is_up"] = False
        await pay.start(first, "stuck")
        await trio.sleep(1)
        bank["is_up"] = True
        await pay.start(first, "ended")
        await first.peer("n3").call(builtin_api.set_for_all, None, "rate/shop", 1000)
        if command == "state resume":
            await first.call(builtin_api.pause_queue, None, "shop", b"k1", name="bills", is_paused=True)
        if command == "uncordon":
            await nodes["n2"].node.cordon()
        await trio.sleep(3)
        before = await read_cluster(nodes)
        now = datetime.fromtimestamp(cluster.network.host("n1").wall_ms() / 1000, UTC)  # a new secret has the time
        patch.setattr(secret_keys, "datetime", SimpleNamespace(now=lambda tz: now))
        async with trio.open_nursery() as nursery:
            if circumstance == "n2 hangs, then leaves":
                nodes["n2"].pause()
            if circumstance.startswith("n2"):
                nursery.start_soon(leave, nodes["n2"])
            status = await run_simulated(arguments, interrupt_after=600 if ROWS[command].ends else 3)
        await trio.sleep(3)
        return status, before, await read_cluster(nodes)


async def without_cluster(arguments):
    async with open_sim_cluster():
        return await run_simulated(arguments)


@asynccontextmanager
async def open_real_node():
    async with open_node(Service("shop"), listen="127.0.0.1:0", join=["127.0.0.1:1"], secret=[PRIMARY, SPARE]) as node:
        yield node
        node.hurry()


def in_process(arguments, *, ends):
    """Run a command that starts nodes or tests. One that serves is then asked to stop."""
    variables = environment() | {"SWIMRING_SECRET": PRIMARY.hex()}
    command = [sys.executable, "-m", "swimring", *arguments]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, env=variables, text=True) as child:
        for line in child.stdout:
            sys.stdout.write(line)
            if not ends and '"event": "serves"' in line:
                child.send_signal(signal.SIGTERM)
    return child.returncode


@pytest.fixture
def folder(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(database_copy, "QUIET_FOR", 0.0)
    monkeypatch.setenv("SWIMRING_SECRET", PRIMARY.hex())
    for name, text in {**FILES, "settings.toml": f'storage = "{URL}"\njoin = ["{URL}"]\n'}.items():
        Path(name).touch(0o600)
        Path(name).write_text(text)
    yield
    for name in ("program", "swimring_app_program"):
        sys.modules.pop(name, None)


def test_each_command_has_a_row():
    assert set(ROWS) == set(COMMANDS)


@pytest.mark.usefixtures("folder")
@pytest.mark.parametrize(("command", "circumstance"), list(cells()))
def test_a_command_reaches_what_it_names_and_reports_what_has_happened(command, circumstance, capfd, monkeypatch):
    row, arguments = ROWS[command], arguments_of(command, circumstance)
    if circumstance == "prints at import":
        Path("program.py").write_text(PROGRAM + PRINTS)
    if circumstance == "a join for nodes":
        monkeypatch.setenv("SWIMRING_JOIN", "multicast")
    elif command in ASKING:
        monkeypatch.setenv("SWIMRING_JOIN", "127.0.0.1:1" if circumstance == "--version 1.2" else "n1:7979")
    if command == "state copy":
        trio.run(create_database)
    before, after, files = {}, {}, read_files()
    with open(1, "w", closefd=False) as stdout, monkeypatch.context() as patch:  # as outside of pytest
        patch.setattr(sys, "stdout", stdout)
        if circumstance == "--version 1.2":
            status = status_of(arguments)
        elif circumstance == "a join for nodes":
            status = run_simulation(without_cluster, arguments, seed=0)
        elif row.needs == "process":
            status = in_process(arguments, ends=row.ends)
        elif row.needs == "socket":
            with open_in_thread(open_real_node) as node:
                status = status_of([*arguments, "--join", str(node.me.address), "--within", "1"])
        elif command in ASKING:
            status, before, after = run_simulation(in_simulation, command, circumstance, arguments, patch, seed=0)
        else:
            status = status_of(arguments)
    out, err = capfd.readouterr()
    judge(row, circumstance, status, before | files, after | read_files(), out, err)


def status_of(arguments):
    with pytest.raises(SystemExit) as ended:
        main(arguments)
    return ended.value.code


def judge(row, circumstance, status, before, after, out, err):
    said = f"status {status}\n{out}{err}"
    for line in out.splitlines():
        json.loads(line)
    # Status 0 is no mistake, so the command may repeat the name that it was given, such as that of a key.
    hidden = [secret.hex() for secret in SECRETS] + [PASSWORD] * (status != 0 or circumstance != "a URL as the name")
    assert not any(text in said for text in hidden), said

    if circumstance.startswith("n2"):  # it is gone, whatever was asked of it
        assert after["n2"] == "gone"
        before, after = before | {"n2": None}, after | {"n2": None}
        asks = {fact: value for fact, value in row.asks.items() if fact != "n2"}
    elif circumstance in {"right", "prints at import", "fails half way"}:
        asks = row.asks
    elif status == 0:
        assert circumstance != "--version 1.2", said
        assert row.if_absent, said
        assert row.if_absent in said
        asks = {fact: value for fact, value in after.items() if fact not in before}  # a setting for a later service
    else:
        asks = {}
    changed = {fact: after.get(fact) for fact in before | after if before.get(fact) != after.get(fact)}
    if status == 0:
        assert changed == asks, said
    elif status == 2:
        assert changed == {}, said
    else:
        assert changed.keys() <= asks.keys(), said

    if circumstance in {"right", "prints at import"}:
        assert status == 0 or (status == 130 and not row.ends), said
    if circumstance == "fails half way":
        assert (status, changed) == (1, asks), said
    if circumstance == "a join for nodes":
        assert status != 0, said
        assert "'multicast'; this gives a command no address: pass --join" in err, said
