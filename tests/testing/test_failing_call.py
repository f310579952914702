"""The report of a failed test begins with one failing call."""

import contextlib

import pytest
import trio

from swimring import Request, Service
from swimring.testing import RegisterModel, open_sim_cluster, operation, run_simulation
from swimring.testing.pytest_plugin.failure_reports import failure_report
from swimring.testing.simulated import sim_cluster
from swimring.testing.world.runtime import call_log

pytestmark = pytest.mark.slow

app = Service("app")
GOSSIP = "the last events of each node"


@app.on("book", idempotent=True)
async def book(request: Request) -> int:
    return 7


async def book_hall(node, _number):
    return await node.call(book, "hall")


async def is_not_in_the_ledger(node, *_):
    return not await node.call(book, "ledger")


def simulate(test):
    """Return the cluster on which ``test`` has run, and its error."""

    async def main():
        async with open_sim_cluster() as cluster:
            await cluster.start(3, app)
            await cluster.settled()
            try:
                await test(cluster)
            except Exception as error:  # noqa: BLE001
                return cluster, error
        return cluster, None

    return run_simulation(main, seed=1)


def report_of(test):
    cluster, error = simulate(test)
    report = failure_report(cluster, "pytest", hash_seed_known=True, error=error)
    return report.partition("\nseed 1;")[0].splitlines(), report


async def loses_calls(cluster):
    async with cluster.load(book_hall, rate=20, check=is_not_in_the_ledger):
        await trio.sleep(1)
        await cluster.nodes[0].node.call(book, "kitchen")
        cluster.owner_of("hall").crash()
        await trio.sleep(2)
    raise AssertionError("'kitchen'")


def test_a_lost_call_is_shown_with_its_keys_its_check_and_the_faults_and_without_the_gossip():
    lines, report = report_of(loses_calls)
    assert lines[0].startswith("call 0 was acknowledged, and its check failed (the first of ")
    assert lines[0].endswith("; what happened to 'hall', 'ledger':")
    texts = iter(line[14:] for line in lines)
    for part in ("> it begins", "handled app book 'hall': ok", "called app book 'hall': ok", " times)", " killed"):
        assert any(part in text for text in texts), (part, report)
    assert any(text.endswith("called app book 'ledger': ok (the check)") for text in texts)
    assert not [line for line in lines if "kitchen" in line or "repeats" in line]  # those of other calls
    assert GOSSIP not in report


def test_a_long_story_is_cut_to_24_lines_which_keep_the_call_and_its_check():
    async def test(cluster):
        async with cluster.load(book_hall, rate=20, check=is_not_in_the_ledger):
            for _ in range(40):
                with cluster.duplication(0.1):
                    await trio.sleep(0.2)

    lines, _ = report_of(test)
    assert len(lines) == 24
    assert [line[14:].split()[-1] for line in lines if line[14] == ">"] == ["begins", "ok", "check)"]
    assert lines[-1].endswith("more lines are left out)")


@pytest.mark.swimring_allow_gaps
def test_a_call_that_is_not_linearizable_comes_before_a_lost_one():
    async def read(node, _number):
        with operation("read", "hall") as call:
            call.result = await node.call(book, "hall")

    async def test(cluster):
        async with cluster.load(read, rate=5, check=is_not_in_the_ledger) as load:
            await trio.sleep(1)
        load.check_linearizable(RegisterModel)

    lines, _ = report_of(test)
    assert lines[0] == "read('hall') is not linearizable; what happened to 'hall':"
    assert [line[14:] for line in lines if line[14] == ">"] == ["> it begins", "> it ends"]


@pytest.mark.parametrize(
    ("message", "title"),
    [
        ("'kitchen' and 'hall' are wrong", "the error names a key; what happened to 'kitchen':"),
        ("it is wrong", "call 0 raised ZeroDivisionError('division by zero'); what happened to 'hall':"),
    ],
)
@pytest.mark.swimring_allow_gaps
def test_a_key_in_the_error_comes_before_an_unexplained_call(message, title):
    async def divide(node, number):
        return await book_hall(node, number) / 0

    async def test(cluster):
        await cluster.nodes[0].node.call(book, "kitchen")
        async with cluster.load(divide, rate=5):
            await trio.sleep(1)
        raise AssertionError(message)

    assert report_of(test)[0][0] == title


def test_the_attempts_of_the_failing_call_are_shown():
    async def test(cluster):
        cluster.owner_of("hall").crash()
        async with cluster.load(book_hall, rate=500, check=is_not_in_the_ledger, only=[0]):
            await trio.sleep(1)

    assert any("repeats app book 'hall' after" in line for line in report_of(test)[0])


def test_without_a_failing_call_the_report_has_the_gossip():
    async def test(cluster):
        await book_hall(cluster.nodes[0].node, 0)
        raise AssertionError("it is wrong")

    _, report = report_of(test)
    assert report.startswith("seed 1;")
    assert GOSSIP in report


async def test_recording_takes_no_spans(cluster):
    (node,) = await cluster.start(1, app)
    assert not node.node._instruments.traced


@pytest.mark.swimring_allow_gaps
def test_recording_changes_no_trace(monkeypatch):
    recorded = simulate(loses_calls)[0].network.trace.digest
    open_node = sim_cluster.open_node
    monkeypatch.setattr(
        sim_cluster, "open_node", lambda *args, **given: open_node(*args, **given | {"instruments": ()})
    )
    assert simulate(loses_calls)[0].network.trace.digest == recorded


async def test_the_files_of_a_process_keep_its_last_events_without_being_closed(tmp_path, monkeypatch):
    monkeypatch.setattr(call_log, "MAX_LOGGED", 10)
    files, log = call_log.CallFiles(str(tmp_path / "n1"), 0), call_log.CallLog()
    with contextlib.ExitStack() as undo:
        undo.callback(lambda: call_log.os.close(files._file))
        for number in range(35):
            files.note("n1", "handled", "app book", str(number), "ok")
        log.read_files(tmp_path)
    assert sorted(int(event.key) for event in log.events) == [*range(25, 35)]
    assert sum(len(path.read_text().splitlines()) for path in tmp_path.iterdir()) == 15
