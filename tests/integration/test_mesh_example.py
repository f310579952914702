"""examples/mesh: three packages that know each other only by their contracts."""

from __future__ import annotations

import os
import subprocess
import sys
import tomllib
import venv
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from tests.support.suite.hanging import HANGS
from tests.support.suite.pytest_process import AS_MODEL, run_pytest
from tests.support.system.free_ports import free_port
from tests.support.system.processes import environment, started

pytestmark = pytest.mark.slow

MESH = Path(__file__).parents[2] / "examples" / "mesh"
TEAMS = ("inventory", "orders", "search")
PACKAGES = {name: folder for one in TEAMS for name, folder in [(one, MESH / one), (f"{one}-api", MESH / one / "api")]}
OUTPUT = [
    "inventory: Stock(on_hand=5)",
    "search: [Hit(product='green tea', on_hand=5)]",
    "orders: Order(number=1, product='green tea', count=2)",
    "orders: refused, only 3 left of green tea",
    "access: storefront may not call inventory/reserve",
]
CLIENT = """
import sys, trio, inventory_api, orders_api, search_api
from swimring.client import connect

async def main():
    async with connect(sys.argv[1], cluster="apart") as mesh:
        for team in ("inventory", "orders", "search"):
            await mesh.wait_ring(team, nodes=1)
        await mesh.call(inventory_api.add, "coffee", 5)
        await mesh.call(orders_api.place, "c1", "coffee", 2)
        print(await mesh.call(search_api.find, None, "coffee"))

trio.run(main)
"""


def test_one_command_starts_the_services_and_makes_an_order():
    command = [sys.executable, MESH, "--port", str(free_port())]
    done = subprocess.run(command, capture_output=True, text=True, env=environment(), timeout=HANGS, check=False)
    assert (done.returncode, done.stdout.splitlines()) == (0, OUTPUT), done.stderr
    assert OUTPUT[-1] in (MESH.parents[1] / "docs" / "reference" / "monitoring.md").read_text()


@pytest.mark.parametrize("team", TEAMS)
def test_the_tests_of_each_package_pass(team):
    status, output = run_pytest(MESH / team, *AS_MODEL)
    assert status == 0, output


def needed_by(name):
    """Return a package of the example with those of the others that its pyproject.toml asks for."""
    dependencies = tomllib.loads((PACKAGES[name] / "pyproject.toml").read_text())["project"]["dependencies"]
    names = [one.partition(" @ ")[0] for one in dependencies]
    return [name, *(one for one in names if one in PACKAGES)]


def install(folder, wheels):
    """Make an environment with these wheels, and return its Python. It shares our swimring, and needs no index."""
    venv.create(folder, symlinks=True)
    python = folder / "bin" / "python"
    (packages,) = folder.glob("lib/*/site-packages")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-deps", "--disable-pip-version-check"]
    subprocess.run([*pip, "--target", packages, *wheels], check=True, capture_output=True)
    outer = [str(MESH.parents[1]), *(path for path in sys.path if path.endswith("site-packages"))]
    (packages / "outer.pth").write_text("\n".join(outer))
    return str(python)


async def test_the_packages_call_each_other_from_separate_environments(tmp_path, monkeypatch):
    from hatchling.builders.wheel import WheelBuilder

    monkeypatch.delenv("PYTHONPATH", raising=False)
    wheels = {name: next(WheelBuilder(str(one)).build(directory=str(tmp_path))) for name, one in PACKAGES.items()}
    contents = {team: needed_by(team) for team in TEAMS} | {"client": [f"{team}-api" for team in TEAMS]}
    pythons = {name: install(tmp_path / "env" / name, map(wheels.get, names)) for name, names in contents.items()}

    async def output_of(name, *arguments):
        return (await trio.run_process([pythons[name], *arguments], cwd=tmp_path, capture_stdout=True)).stdout.decode()

    finder = f"import importlib.util as u; print(*[one for one in {TEAMS} if u.find_spec(one)])"
    for name in pythons:
        assert (await output_of(name, "-c", finder)).split() == [name] * (name in TEAMS)
    with trio.fail_after(HANGS):
        async with AsyncExitStack() as stack:
            address = "127.0.0.1:1"
            for team in TEAMS:
                options = "--cluster", "apart", "--name", team, "--listen", "127.0.0.1:0", "--join", address
                command = pythons[team], "-m", "swimring"
                run = started("run", f"{team}:app", *options, command=command, cwd=tmp_path, environ=dict(os.environ))
                address = await (await stack.enter_async_context(run)).wait_address()
            assert await output_of("client", "-c", CLIENT, address) == "[Hit(product='coffee', on_hand=3)]\n"
            check = "-m", "swimring", "contract", "check", "inventory_api:api", "--join", address
            assert await output_of("orders", *check) == "checked 3 handlers on 1 node, problems: 0\n"
