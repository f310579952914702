"""The public names, and the programs in README and the guide."""

from __future__ import annotations

import importlib
import os
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

import swimring
from tests.support.suite.pytest_process import AS_MODEL, run_pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


def test_every_public_name_can_be_imported() -> None:
    assert {name: hasattr(swimring, name) for name in swimring.__all__} == dict.fromkeys(swimring.__all__, True)


def test_the_reference_shows_the_modules_that_its_index_calls_public() -> None:
    generator = runpy.run_path(str(ROOT / "docs" / "public_names.py"))
    sentence = re.search(r"Public are all names that (.*?) export", generator["TABLE"].read_text())[1]
    assert tuple(re.findall(r"`(.*?)`", sentence)) == generator["WHOLLY_PUBLIC"]
    for module, names in generator["names_by_module"]().items():
        assert [name for name in names if not hasattr(importlib.import_module(module), name)] == []


def test_swimring_moved_is_the_error() -> None:
    assert issubclass(swimring.Moved, swimring.CallError)


def test_public_names_are_listed_in_order() -> None:
    assert swimring.__all__ == sorted(swimring.__all__)


def test_a_name_that_is_not_public_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="nothing_of_the_kind"):
        swimring.nothing_of_the_kind  # noqa: B018


def programs_in(page: str) -> dict[str, str]:
    """Return the code of each block that names its file, by that name."""
    blocks = re.findall(r"```python\n# ([\w/]+\.py)\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    return dict(blocks)


def test_the_program_in_readme_is_the_example() -> None:
    _docstring, _blank, code = (ROOT / "examples/likes.py").read_text().partition("\n\n")
    assert programs_in("README.md")["examples/likes.py"] == code


def test_the_tests_of_the_first_examples_pass() -> None:
    tested_elsewhere = "assistant", "carts", "pad", "shop", "mesh/inventory", "mesh/orders", "mesh/search"
    ignored = [f"--ignore=examples/{folder}" for folder in tested_elsewhere]
    status, output = run_pytest(ROOT, *AS_MODEL, "examples", *ignored)
    assert status == 0, output


def test_the_task_tree_in_readme_is_a_part_of_that_of_its_program(tmp_path: Path) -> None:
    program, shown = re.search(
        r"(# ticks.py\n.*?)```.*?```text\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL
    ).groups()
    program = program.replace('name="far")', 'name="far") as far').replace('"clock"', f'"clock{os.getpid()}"')
    program = program.replace("print(text)", r"return print(*far.report(['task_tree'], {})['task_tree'], sep='\n')")
    (tmp_path / "ticks.py").write_text(program)
    printed = subprocess.check_output([sys.executable, "ticks.py"], cwd=tmp_path, text=True)
    remaining = iter(printed.replace(f"clock{os.getpid()}", "clock").splitlines())
    for line in shown.splitlines():
        assert line.partition("#")[0].rstrip() in remaining, printed


def test_a_service_is_declared_without_loading_trio() -> None:
    program = "import sys; sys.path.insert(0, 'examples'); import hello; sys.exit('trio' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=False).returncode == 0
