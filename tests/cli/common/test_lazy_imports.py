"""The checks of a program load its lazy modules, and a node runs when all imports are lazy."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

SERVICE = 'from swimring import Service\napp = Service("shop")\n'
BROKEN = "def price()\n"


def run_python(folder, files, *arguments, **variables):
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    ("line", "files", "error"),
    [
        ("lazy import prices", {"prices.py": BROKEN}, "SyntaxError"),
        (
            "lazy from a import b",
            {"a/__init__.py": "", "a/b.py": "lazy from . import c", "a/c.py": BROKEN},
            "SyntaxError",
        ),
        ("lazy from prices import misspelt", {"prices.py": ""}, "misspelt"),
    ],
)
def test_config_check_finds_the_error_of_a_lazy_module(tmp_path, line, files, error):
    files = {"shop.py": f"{SERVICE}{line}\n", **files}
    done = run_python(tmp_path, files, "-m", "swimring", "config", "check", "shop:app")
    assert (done.returncode, done.stdout) == (1, "")
    assert error in done.stderr


def test_a_missing_library_one_that_cannot_be_loaded_and_a_cycle_are_no_errors(tmp_path):
    files = {
        "shop.py": f"{SERVICE}lazy import not_installed.sub\nlazy import needs_a_gpu\nlazy import report, cycle\n",
        "site-packages/needs_a_gpu.py": "raise OSError('no device')",
        "report.py": "import not_installed",
        "cycle.py": "from shop import app\nprint('the cycle is loaded')",
    }
    arguments = "-m", "swimring", "config", "check", "shop:app"
    done = run_python(tmp_path, files, *arguments, PYTHONPATH=str(tmp_path / "site-packages"))
    assert done.returncode == 0, done.stderr
    assert "the cycle is loaded" in done.stderr


def test_the_trial_before_a_deploy_finds_it_in_an_installed_program_too(tmp_path):
    (tmp_path / "site-packages").mkdir()
    files = {
        "site-packages/shop/__init__.py": f"{SERVICE}lazy from . import prices\n",
        "site-packages/shop/prices.py": BROKEN,
    }
    arguments = "-m", "swimring", "run", "shop:app", "--trial"
    done = run_python(tmp_path, files, *arguments, PYTHONPATH=str(tmp_path / "site-packages"))
    assert done.returncode == 1
    assert "SyntaxError" in done.stderr


ALL_LAZY = """
import sys

sys.set_lazy_imports_filter(lambda importer, name, fromlist: name != "colorsys")

import trio
from swimring import Request, Service, open_node

app = Service("greeter")

@app.on("greet")
async def greet(request: Request) -> str:
    return "hello"

async def main():
    async with open_node(app, listen="127.0.0.1:0", join=["127.0.0.1:1"]) as node:
        print(await node.call(greet, "k"))

trio.run(main)

import colorsys
import this
print("colorsys" in sys.modules, "this" in sys.modules)
"""


def test_a_node_answers_when_all_imports_are_lazy_and_the_filter_of_the_program_stays(tmp_path):
    done = run_python(tmp_path, {"greeter.py": ALL_LAZY}, "greeter.py", PYTHON_LAZY_IMPORTS="all")
    assert done.stdout == "hello\nTrue False\n", done.stderr
