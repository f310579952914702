"""The public names, and the programs in README and the guide."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import swimring
from tests.support.suite.pytest_process import AS_MODEL, run_pytest

ROOT = Path(__file__).parents[2]


def test_every_public_name_can_be_imported() -> None:
    assert {name: hasattr(swimring, name) for name in swimring.__all__} == dict.fromkeys(swimring.__all__, True)


def test_public_names_are_listed_in_order() -> None:
    assert swimring.__all__ == sorted(swimring.__all__)


def test_a_name_that_is_not_public_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="nothing_of_the_kind"):
        swimring.nothing_of_the_kind  # noqa: B018


def programs_in(page: str) -> dict[str, str]:
    """Return the code of each block that names its file, by that name."""
    blocks = re.findall(r"```python\n# ([\w/]+\.py)\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    return dict(blocks)


@pytest.mark.parametrize(
    ("page", "program"),
    [
        ("README.md", "examples/likes.py"),
        ("docs/index.md", "examples/likes.py"),
        ("docs/reference/testing.md", "examples/test_counter.py"),
    ],
)
def test_the_programs_in_readme_and_the_guide_are_the_examples(page: str, program: str) -> None:
    _docstring, _blank, code = (ROOT / program).read_text().partition("\n\n")
    assert programs_in(page)[program] == code


def test_the_tests_of_the_first_examples_pass() -> None:
    status, output = run_pytest(ROOT, *AS_MODEL, "examples/test_likes.py", "examples/test_counter.py")
    assert status == 0, output


def test_the_caller_in_readme_reaches_the_service_through_its_contract(tmp_path: Path) -> None:
    write = [sys.executable, "-m", "swimring", "contract", "write", "examples/likes.py:app"]
    (tmp_path / "likes_api.py").write_bytes(subprocess.check_output(write, cwd=ROOT))
    (tmp_path / "feed.py").write_text(re.search(r"# feed.py\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)[1])
    (tmp_path / "test_feed.py").write_text("""
import feed, examples.likes
async def test_a_tap_is_a_like(cluster):
    await cluster.start(1, examples.likes.app)
    (other,) = await cluster.start(1, feed.app)
    await cluster.settled()
    assert [await other.node.call(feed.tap, None, "post-1") for _ in range(2)] == [1, 2]
""")
    status, output = run_pytest(tmp_path, "-W", "error")
    assert status == 0, output


def test_a_service_is_declared_without_loading_trio() -> None:
    program = "import sys; sys.path.insert(0, 'examples'); import hello; sys.exit('trio' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=False).returncode == 0
