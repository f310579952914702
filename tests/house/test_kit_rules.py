"""Rules for the source of `swimring.testing`, whose breach would change an exploration without any error."""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
KIT = sorted((ROOT / "swimring/testing").rglob("*.py"))


def views_of_the_test(source):
    """Return the lines that read ``running`` or ``awake`` of a cluster. A single node has ``running``, too."""
    tree = ast.parse(source)
    classes = [node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]
    clusters = [node for node in classes if re.search("Cluster$|PlanRunner|Faults$", node.name)]
    in_cluster = {inner for node in clusters for inner in ast.walk(node)}
    return [
        node.lineno
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute)
        and node.attr in {"running", "awake"}
        and re.search("(cluster|self)$" if node in in_cluster else "cluster$", ast.unparse(node.value))
    ]


def test_the_kit_asks_which_nodes_really_run():
    """It uses `running_nodes` and `awake_nodes`. Real processes are never explored."""
    sources = {path.name: path.read_text() for path in KIT if path.parent.name != "processes"}
    found = {name: views_of_the_test(text) for name, text in sources.items() if re.search(r"\.(running|awake)", text)}
    assert {name: lines for name, lines in found.items() if lines} == {}


def test_a_view_of_the_test_is_found():
    assert views_of_the_test("run.cluster.awake\nnode.running\nclass SimCluster:\n    self.running") == [1, 4]


def test_each_module_that_the_kit_names_in_a_string_exists():
    names = {name for path in KIT for name in re.findall(r'"(?:from )?(swimring\.testing[\w.]*)', path.read_text())}
    paths = [ROOT / name.strip(".").replace(".", "/") for name in names]
    assert len(paths) >= 5
    assert [path for path in paths if not (path.is_dir() or path.with_suffix(".py").exists())] == []
