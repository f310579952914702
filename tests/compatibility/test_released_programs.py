"""The programs of the previous release's manual, examples and templates pass their tests with today's package.

A program may fail first, but only with the error of an upgrade step. It then has to pass with that step taken.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compatibility.conftest import PREVIOUS, ROOT, extract
from tests.house.test_recipe_pages import PRINTED
from tests.support.releases.upgrade_steps import STEPS
from tests.support.suite.page_files import blocks_of, edit, way_in
from tests.support.suite.pytest_process import run_pytest

WITH_LIBRARIES = {"docs/howto/debug.md", "docs/howto/keep-an-agents-chat.md", "docs/reference/client.md"}
"""Pages whose programs need packages that the tests do not install."""
ENDING_EXAMPLES = {"01_streams.py": ["--every", "0.01"], "chat_room.py": [], "fenced_table.py": []}
"""The examples that end by themselves, with their arguments."""

RUNS_EXAMPLE = """
import runpy, sys

def test_it_runs(monkeypatch):
    monkeypatch.setattr(sys, "argv", {command!r})
    runpy.run_path(sys.argv[0], run_name={run_name!r})
"""
RUNS_RECIPE = """
from pathlib import Path
from tests.house.test_recipe_pages import run_program

def test_it_prints(monkeypatch, capsys):
    run_program(Path("program.py").read_text(), monkeypatch)
    assert capsys.readouterr().out.startswith({printed!r})
"""


def released_files(pattern, *paths):
    """Return the files of the previous release that have a line with ``pattern``; none without its history."""
    done = subprocess.run(
        ["git", "grep", "-lE", pattern, PREVIOUS, "--", *paths], cwd=ROOT, capture_output=True, text=True, check=False
    )
    return [line.partition(":")[2] for line in done.stdout.splitlines()]


PAGES = set(released_files(r"^# \w+\.py$", "docs", "README.md", ":!docs/guide", ":!docs/tutorial")) - WITH_LIBRARIES
TESTED_EXAMPLES = {str(Path(file).parent) for file in released_files("def test_", "examples")}


@pytest.fixture(scope="module")
def published(tmp_path_factory):
    return extract(PREVIOUS, tmp_path_factory.mktemp("published"), "examples", "docs", "README.md")


def assert_passes(project, *arguments, cwd=None):
    """Run pytest until it passes. After each failure, take the step that its error calls for."""
    steps = list(STEPS)
    while True:
        status, output = run_pytest(cwd or project, "-x", "--swimring-seeds", "1", *arguments)
        if status == 0:
            return
        step = next((step for step in steps if step.error in output), None)
        assert step is not None, f"no upgrade step is left for this failure:\n{output}"
        steps.remove(step)
        for file in project.rglob("*.py"):
            file.write_text(step.rewrite(file.read_text()))


def write_programs(page, project):
    """Save each block that names its file, and a test that imports them. Some files go on in a later block."""
    for name, code in re.findall(r"(?s)```\w+\n# (?:at the end of )?(\w+\.(?:py|toml))\n(.*?)```", page.read_text()):
        with (project / name).open("a") as file:
            file.write(f"{code}\n\n")
    imports = "".join(
        f"    import {file.stem}\n" for file in sorted(project.glob("*.py")) if file.stem != "test_imports"
    )
    (project / "test_imports.py").write_text(f"def test_imports():\n    pass\n{imports}")


@pytest.mark.parametrize("page", sorted(PAGES))
def test_the_programs_of_a_page(page, published, tmp_path):
    write_programs(published / page, tmp_path)
    assert_passes(tmp_path)


def test_the_programs_of_the_guide(published, previous, tmp_path):
    for page in sorted(set((published / "docs/guide").glob("*.md")) - set(way_in(published / "docs"))):
        (project := tmp_path / page.stem).mkdir()
        (project / "provider.py").touch()  # the page on queues leaves this module to its reader
        write_programs(page, project)
        for app, name in re.findall(r"(?m)^\$ swimring contract write (\S+) > (\S+)$", page.read_text()):
            write = [sys.executable, "-m", "swimring", "contract", "write", app]
            (project / name).write_bytes(
                subprocess.check_output(write, cwd=project, env=os.environ | {"PYTHONPATH": str(previous)})
            )
        assert_passes(project)


def create_project(previous, project, template):
    subprocess.run([sys.executable, "-m", "swimring", "new", project, "--template", template], cwd=previous, check=True)


@pytest.mark.parametrize("template", ["hello", "kv", "chat", "web"])
def test_the_project_of_a_template(template, previous, tmp_path):
    create_project(previous, tmp_path / "project", template)
    assert_passes(tmp_path / "project")


def test_the_project_that_the_tutorial_takes_to_production(published, previous, tmp_path):
    project = tmp_path / "poll"
    create_project(previous, project, "web")
    for page in way_in(published / "docs"):
        for kind, block in blocks_of(page.read_text()):
            edit(project, kind, block)
    assert (project / "test_chaos.py").exists()
    assert_passes(project)


@pytest.mark.parametrize("recipe", PRINTED)
def test_the_first_program_of_a_recipe(recipe, published, tmp_path):
    page = (published / f"docs/recipes/{recipe}.md").read_text()
    (tmp_path / "program.py").write_text(next(code for kind, code in blocks_of(page) if kind == "python"))
    (tmp_path / "test_program.py").write_text(RUNS_RECIPE.format(printed=PRINTED[recipe]))
    assert_passes(tmp_path)


@pytest.mark.parametrize("folder", sorted(TESTED_EXAMPLES))
def test_the_tests_of_the_examples(folder, published, tmp_path):
    shutil.copytree(published / "examples", tmp_path / "examples")
    is_project = folder.startswith(("examples/carts", "examples/mesh"))
    tests = map(str, (tmp_path / folder).glob("test_*.py"))
    assert_passes(tmp_path, *tests, cwd=tmp_path / folder if is_project else tmp_path)


def test_the_examples_in_one_file_run_or_are_imported(published, tmp_path):
    shutil.copytree(published / "examples", tmp_path / "examples")
    for program in (tmp_path / "examples").glob("*.py"):
        command = [str(program), *ENDING_EXAMPLES.get(program.name, [])]
        run_name = "__main__" if program.name in ENDING_EXAMPLES else "example"
        (tmp_path / f"test_run_{program.name}").write_text(RUNS_EXAMPLE.format(command=command, run_name=run_name))
    assert_passes(tmp_path, "--ignore=examples")
