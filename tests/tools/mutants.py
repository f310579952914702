"""Count how many drawn mutants of some files the quick tests kill: mutation testing with the operators of Cosmic Ray.

    nox -s tool -- tools.mutants recovery                           a mechanism of mutants.toml
    nox -s tool -- tools.mutants recovery --only 3 17               two of its mutants again
    nox -s tool -- tools.mutants swimring/ring --tests tests/ring   other files

The seed draws places, and then one change for each place, so an operator with many replacements gets no more weight.
Annotations and decorators are left alone, since most changes there do nothing, and a change that does not compile is
drawn again. Each mutant is planted alone, in a copy of the checkout. The status is 1 if fewer than four in five are
killed.
"""

# ruff: noqa: T201 - a program prints
from __future__ import annotations

import argparse
import difflib
import os
import random
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest
from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.operators.provider import OperatorProvider

ROOT = Path(__file__).parents[2]
MECHANISMS = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
QUICK_TESTS = ("-m", "not slow")
HANGS_AFTER = 40
WANTED_SHARE = 0.8


class Mutant(NamedTuple):
    path: Path
    source: str
    """The whole file, with the change."""

    def describe(self) -> str:
        right, wrong = (ROOT / self.path).read_text().splitlines(), self.source.splitlines()
        changes = difflib.SequenceMatcher(None, right, wrong, autojunk=False).get_opcodes()
        _, line, _, mutated_line, _ = next(change for change in changes if change[0] != "equal")
        return f"{self.path}:{line + 1}\n      - {right[line].strip()}\n      + {wrong[mutated_line].strip()}"


def is_only_for_type_checkers(node) -> bool:
    """Return whether ``node`` stands in an annotation or under ``if TYPE_CHECKING``."""
    while node.parent is not None:
        if node.type == "if_stmt" and node.children[1].get_code().strip() == "TYPE_CHECKING":
            return True
        before = node.get_previous_sibling()
        if node.parent.type in ("tfpdef", "annassign", "funcdef") and before in (":", "->") and node.type != "suite":
            return True
        node = node.parent
    return False


def is_within(node, classes: list[str]) -> bool:
    """Return whether ``node`` stands in one of ``classes``. Without any, the whole file counts."""
    around = node.search_ancestor("classdef")
    return not classes or (around is not None and around.name.value in classes)


def draw_mutants(paths: list[Path], classes: list[str], count: int, rng: random.Random) -> list[Mutant]:
    provider = OperatorProvider()
    kinds = [provider[name] for name in provider if name != "RemoveDecorator"]
    operators = [kind() for kind in kinds if not kind.arguments()]
    places = defaultdict(list)
    for path in paths:
        for number, node in enumerate(ast_nodes(get_ast((ROOT / path).read_text()))):
            for operator in operators:
                for index, position in enumerate(operator.mutation_positions(node)):
                    if is_within(node, classes) and not is_only_for_type_checkers(node):
                        places[path, position].append((number, operator, index))

    mutants = []
    for path, position in rng.sample(list(places), len(places)):
        if len(mutants) == count:
            break
        number, operator, index = rng.choice(places[path, position])
        tree = get_ast((ROOT / path).read_text())
        node = list(ast_nodes(tree))[number]
        siblings = node.parent.children
        place = next(place for place, sibling in enumerate(siblings) if sibling is node)
        replacement = operator.mutate(node, index)
        siblings[place : place + 1] = [] if replacement is None else [replacement]
        with suppress(SyntaxError):  # as when the star of a signature is taken for a multiplication
            compile(tree.get_code(), path, "exec")
            mutants.append(Mutant(path, tree.get_code()))
    return mutants


def passes(checkout: Path, tests: list[str]) -> bool:
    options = "-xq", "--tb=no", f"--timeout={HANGS_AFTER}", "--timeout-method=thread"
    command = [sys.executable, "-m", "pytest", *options, *QUICK_TESTS, *tests]
    environment = os.environ | {"PYTHONPATH": str(checkout)}
    run = subprocess.run(command, cwd=checkout, env=environment, capture_output=True, check=False)
    return run.returncode == pytest.ExitCode.OK


def is_killed(mutant: Mutant, checkout: Path, tests: list[str]) -> bool:
    (checkout / mutant.path).write_text(mutant.source)
    try:
        return not passes(checkout, tests)
    finally:
        shutil.copy2(ROOT / mutant.path, checkout / mutant.path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("source", nargs="+", type=Path, help="a mechanism; or files and folders of the checkout")
    parser.add_argument("--tests", nargs="+", default=["tests"], help="files or folders; the likeliest killers first")
    parser.add_argument("--count", type=int, default=20)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--only", nargs="+", type=int, metavar="NUMBER", help="plant only these of the drawn mutants")
    options = parser.parse_args()

    classes = []
    if mechanism := MECHANISMS.get(str(options.source[0])):
        classes = mechanism.get("classes", [])
        options.source = [Path("swimring", name) for name in mechanism["source"]]
        options.tests = [f"tests/{name}" for name in mechanism["tests"]]
    paths = []
    for path in options.source:
        paths += [path] if path.suffix else sorted(file.relative_to(ROOT) for file in (ROOT / path).rglob("*.py"))
    mutants = dict(enumerate(draw_mutants(paths, classes, options.count, random.Random(options.seed))))
    numbers = options.only or list(mutants)

    killed = 0
    with tempfile.TemporaryDirectory() as folder:
        checkout = Path(folder) / "checkout"
        shutil.copytree(ROOT, checkout, ignore=shutil.ignore_patterns(".git", ".nox", ".venv", ".*_cache"))
        if not passes(checkout, options.tests):
            sys.exit("the tests fail without a mutant, or none of them is quick")
        for number in numbers:
            if is_killed(mutants[number], checkout, options.tests):
                killed += 1
            else:
                print(f"{number:3} SURVIVES {mutants[number].describe()}", flush=True)
    print(f"{killed} of {len(numbers)} mutants are killed")
    sys.exit(killed < WANTED_SHARE * len(numbers))


if __name__ == "__main__":
    main()
