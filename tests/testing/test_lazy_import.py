"""pytest loads the plugin in every project of the environment, so its import has to be cheap."""

import json
import subprocess
import sys

import pytest

import swimring.testing
from swimring.testing import public_names
from tests.support.suite.pytest_process import ENVIRONMENT, run_pytest

pytestmark = pytest.mark.slow


def modules_after(code):
    program = f"import json, sys\n{code}\nprint(json.dumps(sorted(sys.modules)))"
    done = subprocess.run([sys.executable, "-c", program], env=ENVIRONMENT, capture_output=True, text=True, check=True)
    return json.loads(done.stdout)


def test_the_plugin_loads_neither_trio_nor_the_node():
    modules = modules_after("import swimring.testing.plugin")
    assert len([name for name in modules if name.partition(".")[0] == "swimring"]) <= 15
    assert not {"trio", "swimring.node"} & {*modules}


@pytest.mark.slow
def test_a_node_and_the_command_line_import_nothing_of_the_kit_for_tests():
    code = """
import trio, swimring, swimring.cli, swimring.admin, swimring.asgi, swimring.client, swimring.recipes
async def main():
    async with swimring.open_node(cluster="c", listen="127.0.0.1:0", join=[], drain_within=0): pass
trio.run(main)
"""
    assert not [name for name in modules_after(code) if name.startswith("swimring.testing")]


def test_each_public_name_has_a_module():
    homes = [name for name in vars(public_names) if not name.startswith("_")]
    assert sorted(homes) == sorted(swimring.testing.__all__)
    assert {*homes} <= {*dir(swimring.testing)}
    with pytest.raises(AttributeError, match="no attribute 'Clutser'"):
        _ = swimring.testing.Clutser


@pytest.mark.slow
def test_all_names_are_loaded_before_the_first_simulation_begins(tmp_path):
    (tmp_path / "test_it.py").write_text("""
import sys

async def test_it(cluster):
    before = set(sys.modules)
    import swimring.testing
    for name in swimring.testing.__all__:
        getattr(swimring.testing, name)
    assert set(sys.modules) == before
""")
    status, output = run_pytest(tmp_path)
    assert status == 0, output


@pytest.mark.slow
def test_pytest_rewrites_the_assertions_of_a_test_and_not_those_of_swimring(tmp_path):
    (tmp_path / "test_it.py").write_text("""
import swimring.node.lifecycle

def test_it():
    assert "@pytest_ar" in globals()
    assert "@pytest_ar" not in vars(swimring.node.lifecycle)
""")
    status, output = run_pytest(tmp_path)
    assert status == 0, output
