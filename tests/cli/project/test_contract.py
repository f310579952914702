"""``swimring contract`` without a cluster."""

import json
import subprocess
import sys
from dataclasses import replace

import pytest

from swimring import Request, Service, Unreachable
from swimring.cli.project import contract
from swimring.client import connect
from swimring.testing.world.runtime.task_gate import belonging_to
from tests.support.system.command_runner import run
from tests.support.system.processes import environment

pytestmark = pytest.mark.slow

__all__ = ["run"]

PROGRAM = """
from dataclasses import dataclass
from swimring import Request, Service

app = Service("inventory")
app.own_keys(int, replicas=0)

@dataclass
class Stock:
    on_hand: int = 0

@app.on("add", once=True)
async def add(request: Request, count: int) -> Stock: ...

@app.on("clear")
async def clear(request: Request) -> None: ...
"""
CHANGED = PROGRAM.replace(", once=True", "").replace("on_hand", "in_stock")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch, run):
    """A folder with a program and its contract. The modules that a test imports from it are forgotten."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path[:])
    (tmp_path / "stock.py").write_text(PROGRAM)
    (tmp_path / "changed.py").write_text(CHANGED)
    (tmp_path / "released").mkdir()
    (tmp_path / "released" / "stock_api.py").write_text(run("contract", "write", "stock.py:app")[1])
    yield tmp_path
    for name, module in list(sys.modules.items()):
        if str(vars(module).get("__file__")).startswith(str(tmp_path)) or name in ("stock", "changed", "stock_api"):
            del sys.modules[name]


CONTRACT = "released/stock_api.py:api"


def test_a_program_passes_against_its_contract(run):
    passed = 0, "checked 2 handlers, problems: 0\n", ""
    assert run("contract", "check", CONTRACT, "stock.py:app") == passed
    assert run("contract", "check", "stock.py:app", CONTRACT) == passed, "either side can be either"
    assert run("schema", CONTRACT)[0] == 0


def test_breaking_changes_are_listed_and_end_with_status_1(run):
    status, out, err = run("contract", "check", CONTRACT, "changed.py:app")
    assert (status, err) == (1, "")
    assert out.splitlines() == [
        "inventory:add: callers rely on once=True, which the handler lacks",
        "inventory:add: result.on_hand: callers read it, but the handler does not send it",
        "checked 2 handlers, problems: 2",
    ]


def test_both_commands_print_json(run, folder):
    source = (folder / "released" / "stock_api.py").read_text().removesuffix("\n")
    assert json.loads(run("contract", "write", "stock.py:app", "--json")[1]) == {
        "service": "inventory",
        "source": source,
    }
    status, out, _ = run("contract", "check", CONTRACT, "changed.py:app", "--json")
    reason = "callers read it, but the handler does not send it"
    assert (status, json.loads(out)["handlers"]) == (1, 2)
    assert json.loads(out)["problems"][1] == {
        "subject": "inventory:add", "place": "result.on_hand", "reason": reason, "nodes": []
    }  # fmt: skip


def test_a_program_keeps_its_own_contract_beside_a_released_one_of_the_same_name(run, folder):
    released = (folder / "released" / "stock_api.py").read_text()
    (folder / "stock_api.py").write_text(released.replace("on_hand", "in_stock"))
    (folder / "fake.py").write_text(
        "import stock_api, swimring\napp = swimring.Service('inventory')\n"
        "app.implements(stock_api.add)(stock_api.add.function)"
    )
    status, out, _ = run("contract", "check", CONTRACT, "fake.py:app")
    assert status == 1
    assert "result.on_hand" in out
    assert "inventory:clear: there is no such handler" in out


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("def (", "SyntaxError"),
        ("import not_installed", "not_installed"),
        ("raise SystemExit(1)", "SystemExit"),
        ("", "no Service"),
    ],
)
def test_a_contract_that_cannot_be_imported_is_one_line_and_status_2(run, folder, source, words):
    (folder / "broken.py").write_text(source)
    status, out, err = run("contract", "check", "broken.py:api", "stock.py:app")
    assert (status, out, err.count("\n")) == (2, "", 1)
    assert err.startswith("swimring: contract: found 'broken.py:api'")
    assert words in err


def test_a_program_without_the_service_is_one_line_and_status_2(run, folder):
    (folder / "other.py").write_text(PROGRAM.replace("inventory", "other"))
    line = "swimring: app: found 'other.py:app'; a program with the service inventory, but it has other\n"
    assert run("contract", "check", CONTRACT, "other.py:app") == (2, "", line)


def test_a_misspelt_shared_module_is_refused(run):
    assert run("contract", "write", "stock.py:app", "--import", "stok")[:2] == (2, "")


@pytest.mark.parametrize("command", ["run", "dev"])
@pytest.mark.slow
def test_a_contract_is_not_run(command):
    options = ["--nodes", "1"] if command == "dev" else ["--listen", "127.0.0.1:0", "--join", "127.0.0.1:1"]
    done = subprocess.run(
        [sys.executable, "-m", "swimring", command, CONTRACT, *options],
        capture_output=True, text=True, env=environment(), check=False, timeout=120,
    )  # fmt: skip
    assert done.returncode == 2
    assert "inventory is a contract and has no code: run the service that implements it" in done.stdout + done.stderr


@pytest.mark.slow
def test_what_a_program_prints_at_its_import_goes_to_stderr(folder):
    (folder / "loud.py").write_text(
        f"import os\nprint('one')\nos.write(1, b'two')\n{PROGRAM}\n    # größe".replace("on_hand", "größe")
    )
    command = [sys.executable, "-m", "swimring", "contract", "write", "loud.py:app"]
    done = subprocess.run(command, capture_output=True, env=environment() | {"PYTHONIOENCODING": "ascii"}, check=True)
    assert done.stdout.decode() == (folder / "released" / "stock_api.py").read_text().replace("on_hand", "größe")
    assert done.stderr == b"one\ntwo"


async def test_the_answer_of_another_node_is_not_taken(cluster):
    app = Service("inventory")

    @app.on("add")
    async def add(request: Request) -> None: ...

    asked, other = await cluster.start(2, app)
    with belonging_to("shell"):
        async with connect(other.node.me.address) as mesh:
            with pytest.raises(Unreachable, match=f"found {other.name}"):
                await contract._ask_node(mesh._direct(replace(asked.node.me, address=other.node.me.address)), add)
            assert await contract._ask_node(mesh._direct(asked.node.me), add) is not None


def test_warnings_go_to_stderr_and_leave_the_status_alone(run, folder):
    (folder / "taking.py").write_text(
        PROGRAM.replace('"clear"', '"clear", once=True').replace("count: int", "count: int | Stock")
    )
    status, out, err = run("contract", "check", CONTRACT, "taking.py:app")
    assert (status, out) == (0, "checked 2 handlers, problems: 0\n")
    assert err == "warning: inventory:clear: it has gained once=True, so it refuses calls without a key\n"
    status, out, err = run("contract", "write", "taking.py:app")
    assert (status, "warning" in out) == (0, False)
    assert err.startswith("warning: inventory:add: argument count: callers can send back a returned Stock")


def test_a_contract_that_imports_types_without_their_schemas_is_a_warning(run, folder):
    written = run("contract", "write", "stock:app", "--import", "stock")[1]
    (folder / "whole.py").write_text(written)
    (folder / "cut.py").write_text(written.partition("__swimring_released__")[0])
    assert run("contract", "check", "whole.py:api", "stock:app")[::2] == (0, "")
    status, _, err = run("contract", "check", "cut.py:api", "stock:app")
    assert (status, err.startswith("warning: a change of the types in stock cannot be found")) == (0, True)


def test_copied_errors_are_named_with_the_advice_to_import_them(run, folder):
    (folder / "faults.py").write_text("class CardRefused(Exception): ...")
    program = PROGRAM.replace(
        'app = Service("inventory")', 'import faults\napp = Service("pay", errors=[faults.CardRefused])'
    )
    (folder / "pay.py").write_text(program)
    status, _, err = run("contract", "write", "pay.py:app")
    assert (status, err.count("\n")) == (0, 1)
    assert "copies of the errors CardRefused" in err
    assert "--import" in err
    assert run("contract", "write", "pay.py:app", "--import", "faults")[2] == ""
