"""README's test command leaves out the slow tests, and still covers each package and the main promises."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.durations import ALWAYS_QUICK, choose_slow, read_slow

ROOT = Path(__file__).parents[2]


def quick_tests(folder: Path) -> set[str]:
    slow, found = read_slow(), set()
    for path in folder.rglob("test_*.py"):
        file, text = str(path.relative_to(ROOT)), path.read_text()
        if file not in slow and "pytestmark = pytest.mark.slow" not in text:
            tests = re.findall(r"(?m)^((?:@.*\n)*)(?:async )?def (test_\w+)", text)
            found |= {f"{file}::{name}" for marks, name in tests if "mark.slow" not in marks}
    return found - slow


@pytest.mark.parametrize("package", sorted(path.parent.name for path in (ROOT / "swimring").glob("*/__init__.py")))
def test_each_package_has_quick_tests(package):
    assert quick_tests(ROOT / "tests" / package.removeprefix("_"))


def test_a_crash_a_partition_and_durable_keys_have_quick_tests():
    assert set(ALWAYS_QUICK.values()) <= quick_tests(ROOT / "tests" / "simulation")


def test_the_cheapest_tests_are_quick_and_a_file_with_a_long_setup_is_slow_as_a_whole():
    lines = ["0 setup a.py::one", "1 call a.py::one", "0 setup a.py::long", "3 call a.py::long"]
    lines += ["0 setup a.py::many", "0.5 call a.py::many"] * 8
    lines += ["2 setup b.py::first", "0 call b.py::first", "0 setup b.py::second", "0.25 call b.py::second"]
    assert choose_slow(lines, budget=6) == {"a.py::long": 3, "b.py": 2.25}
