"""The service of the demo."""

from collections import defaultdict

from swimring import Node
from swimring.cli.demo import word_count


async def test_other_tasks_run_while_a_node_adds_up_its_files(cluster, nursery, monkeypatch):
    """On a busy machine the sum takes seconds, in which the node has to answer probes."""
    counts = defaultdict(dict, {f"{number}.txt": {"swim": 2, "ring": 1} for number in range(20)})
    monkeypatch.setattr(word_count, "_counts", counts)
    expected = dict.fromkeys(counts, 3)
    [only] = await cluster.start(1, word_count.app)
    files_at_lookups = []

    async def store_late_file():
        counts["late.txt"]["swim"] = 1

    def owns(_node, _word):
        files_at_lookups.append(len(counts))
        nursery.start_soon(store_late_file)
        return True

    monkeypatch.setattr(Node, "owns", owns)
    assert await only.node.call(word_count.held) == expected
    assert set(files_at_lookups) == {20, 21}
