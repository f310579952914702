"""The tests of the last release find each private name that has moved, and no public one."""

import pytest

from tests.support.releases.moved_names import Moves, Package

pytestmark = pytest.mark.quick

BEFORE = {
    "__init__": "from .split import Public\n__all__ = ['Public']",
    "split": "LIMIT = 1\nOLD = 3\nclass Public:\n def _gone(self): ...\ndef stays(): ...\ndef gone(): ...",
    "fragment": "def merged(): ...",
    "namesake": "LIMIT = 2\nOTHER = 4",
    "grown": "def inner(): ...",
}
AFTER = {
    "__init__": "",
    "split": "def stays(): ...",
    "moved_namesake": "LIMIT = 2\nOTHER = 4",
    "grown/__init__": "",
    "grown/grown": "def inner(): ...",
    "whole": "LIMIT = 1\nNEW = 3\nclass Public: ...\ndef merged(): ...",
}
WHOLE = "__import__('importlib').import_module('.whole', 'swimring')"


def package(folder, modules):
    for name, source in modules.items():
        file = folder / "swimring" / f"{name}.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(source)
    return Package(folder)


@pytest.fixture
def moves(tmp_path):
    renamed = {"swimring.split.OLD": "swimring.whole.NEW"}
    return Moves(package(tmp_path / "before", BEFORE), package(tmp_path / "after", AFTER), renamed)


@pytest.mark.parametrize(
    ("released", "rewritten"),
    [
        ("from swimring.split import LIMIT as MOST", "from swimring.whole import LIMIT as MOST"),
        ("from swimring.split import (\n gone,\n stays,\n)", "gone = None; from swimring.split import stays\n\n\n"),
        ("from swimring.split import OLD", "from swimring.whole import NEW as OLD"),
        ("from swimring import fragment", "import swimring.whole as fragment"),
        ("from swimring import grown", "import swimring.grown.grown as grown"),
        ("patch('swimring.fragment.merged')", "patch('swimring.whole.merged')"),
        ('limit("split.LIMIT")', 'limit("whole.LIMIT")'),
        ("from swimring import Public", "from swimring import Public"),
    ],
    ids=["split", "gone", "renamed", "merged", "package", "string", "short string", "public"],
)
def test_a_name_is_followed_unless_it_is_public(moves, released, rewritten):
    assert moves.rewrite(released) == rewritten


@pytest.mark.parametrize(
    ("released", "rewritten"),
    [
        ("'ü', split.LIMIT, split.stays", f"'ü', {WHOLE}.LIMIT, split.stays"),
        ("patch.setattr(split, 'LIMIT', 5)", f"patch.setattr({WHOLE}, 'LIMIT', 5)"),
        ("split.gone, Public._gone", "getattr(split, 'gone', None), getattr(Public, '_gone', None)"),
    ],
    ids=["read", "patched", "gone"],
)
def test_an_attribute_is_followed(moves, released, rewritten):
    source = moves.rewrite(f"from swimring import Public, split\n{released}")
    assert source.splitlines()[1] == rewritten
