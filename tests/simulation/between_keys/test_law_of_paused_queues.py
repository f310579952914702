"""The law of pauses: no record begins after an acknowledged `pause()`, and none waits for it after `resume()`.

Each key of one cluster is in another situation when it is paused, and one event hits all of them. A wait that the queue
had of its own goes on behind the pause. `tests/compatibility/test_rolled_pauses.py` has the previous release.
"""

import json
import random
import re
from collections import defaultdict

import pytest
import trio

from swimring import Later, Request, Service
from swimring.ownership.queues.backlog import Backlog
from swimring.service import builtin_api
from tests.support.state.queues import Queue, do_nothing
from tests.support.suite.page_programs import program_of
from tests.support.suite.tiers import ROOT
from tests.support.system.simulated_commands import run_simulated

HOW_TO = "howto/pause-and-erase-a-tenant.md"
TYPED = re.findall(r"(?m)^\$ swimring (.*)\n(.*)", (ROOT / "docs" / HOW_TO).read_text())
OWN_WAIT, PAUSE = 100, 40
SITUATIONS = {  # what the first record does in its first run, and for how long
    "empty": (None, 0),
    "armed": ("returns", 0),
    "returning": ("returns", 0.3),
    "failing": ("fails", 0.3),
    "deferring": ("defers", 0.3),
    "failed": ("fails", 0),
    "deferred": ("defers", 0),
}


class Post:
    def __init__(self, **options):
        self.app = app = Service("post")
        keys = app.own_keys(int, durable=True, forget_after=30, idle=10)
        letters = keys.records("letters", int, keep=0)
        self.runs = defaultdict(list)
        """By key: when the consumer has begun, with which records, and in which attempt."""

        @app.on("edit", once=True)
        async def edit(request: Request, steps: str = "") -> bool:
            queue = letters.of(request)
            keys.of(request).state = 1
            for step in steps.split():
                if step == "fail":
                    raise ValueError("this undoes the steps")
                if step == "remind":
                    await keys.of(request).remind("letters", after=0)
                else:
                    queue.append(0) if step == "append" else getattr(queue, step)()
            return queue.is_paused

        @letters.consume(retry=[OWN_WAIT], **options)
        async def deliver(request: Request, due) -> None:
            records, runs = due if options else [due], self.runs[request.key_text]
            runs.append((trio.current_time(), [record.id for record in records], records[0].attempt))
            outcome, seconds = SITUATIONS[request.key_text] if len(runs) == 1 else (None, 0)
            await trio.sleep(seconds)
            if outcome in {"fails", "defers"}:
                raise Later(OWN_WAIT) if outcome == "defers" else ConnectionError("the provider is down")

        self.edit = edit


async def command(capfd, line):
    capfd.readouterr()
    status = await run_simulated([*line.split(), "--join", "n1:7979", "--json"])
    return status, *capfd.readouterr()


async def cause(event, post, cluster, capfd, tmp_path):
    (first,) = cluster.awake
    node = first.node
    await trio.sleep(0 if event == "crash in hand" else 1)
    for key in SITUATIONS:
        if event == "undone resume":
            with pytest.raises(Exception, match="undoes"):
                await node.call(post.edit, key, "resume fail")
        elif event == "remind":
            await node.call(post.edit, key, "remind")
        elif event == "retry" and key != "empty":
            restarted = await node.call(builtin_api.restart_key, None, "post", key.encode(), retry=("letters", None))
            assert restarted.stays_paused
    if event == "move":
        await cluster.start(1, post.app)
        await first.drain()
    elif event.startswith("crash"):
        first.crash()
        await first.restart()
    elif event == "import":
        file = tmp_path / "post.jsonl"
        file.write_text((await command(capfd, "state export post"))[1])
        for key in SITUATIONS:
            await node.call(builtin_api.write_state, None, "post", key.encode(), state=b"", reminders=[], replace=True)
        assert json.loads((await command(capfd, f"state import {file}"))[1])["imported"] == len(SITUATIONS)


@pytest.mark.swimring_allow_gaps
@pytest.mark.parametrize(
    ("event", "options"),
    [(event, {}) for event in ("none", "undone resume", "remind", "retry", "move", "crash", "crash in hand", "import")]
    + [("none", {"batch": 2}), ("crash in hand", {"batch": 2})],
)
async def test_a_pause_holds_until_resume_and_no_longer(cluster, event, options, capfd, tmp_path):
    post = Post(**options)
    node, paused_at = (await cluster.start(1, post.app))[0].node, {}
    await cluster.settled()

    async def pause(key):
        appends = "" if key == "empty" else "append " * 3
        if key != "armed":
            await node.call(post.edit, key, appends)
            await trio.sleep(0.1)
        assert await node.call(post.edit, key, appends * (key == "armed") + "pause pause")
        paused_at[key] = trio.current_time()

    async with trio.open_nursery() as nursery:
        for key in SITUATIONS:
            nursery.start_soon(pause, key)
    await cause(event, post, cluster, capfd, tmp_path)
    await trio.sleep(PAUSE)  # longer than `idle` and `forget_after`
    await cluster.settled(consumers=True)

    node, resumed_at = cluster.awake[0].node, {}
    for key in SITUATIONS:
        assert await node.call(post.edit, key, "append"), key
        await trio.sleep(0.1)
        assert all(began <= paused_at[key] for began, _, _ in post.runs[key]), key
        assert not await node.call(post.edit, key, "resume resume")
        resumed_at[key] = trio.current_time()
    await trio.sleep(1.3 * OWN_WAIT - PAUSE)

    for key, (outcome, seconds) in SITUATIONS.items():
        before = [run for run in post.runs[key] if run[0] <= paused_at[key]]
        after = post.runs[key][len(before) :]
        if event == "crash in hand" and seconds:
            outcome = "is cut off"
        is_repeated = outcome not in {None, "returns"}
        assert len(before) == (key not in {"empty", "armed"}), key
        if is_repeated:
            assert after[0][1:] == (before[0][1], 1 + (outcome == "fails")), key
        if outcome in {"fails", "defers"} and event not in {"remind", "retry"}:
            assert OWN_WAIT - 0.1 < after[0][0] - before[0][0] < 1.25 * OWN_WAIT, key
        else:
            assert after[0][0] < resumed_at[key] + 0.5, key
        finished = [number for _, ids, _ in post.runs[key][is_repeated:] for number in ids]
        assert finished == ([1] if key == "empty" else [1, 2, 3, 4]), key


@pytest.mark.parametrize("options", [{}, {"batch": 3}], ids=["records", "batches"])
async def test_pauses_that_meet_each_step_of_a_round_keep_the_law(cluster, options, monkeypatch):
    rng, is_paused, not_before, broken = random.Random(0), False, {}, []

    async def work(queue, request, due):
        records = due if options else [due]
        if is_paused or trio.current_time() < not_before.get(records[0].id, 0):
            broken.append(records[0].id)
        await trio.sleep(rng.choice([0, 0.003, 0.05]))
        if rng.random() < 0.3:
            not_before[records[0].id] = trio.current_time() + 0.09
            raise Later(0.1)
        async with due.finish():
            request.own.state.extend(record.value for record in records)

    async def read_slowly(*arguments, read=Backlog.read, **keywords):
        await trio.sleep(rng.choice([0, 0.05]))
        return await read(*arguments, **keywords)

    monkeypatch.setattr(Backlog, "read", read_slowly)
    queue = Queue(work, **options)
    node = await queue.start(cluster)
    for number in range(40):
        await node.call(queue.add, "k", [number])
        await queue.run(node, lambda _, jobs: jobs.pause())
        is_paused = True
        await trio.sleep(rng.choice([0, 0.01, 0.2]))
        is_paused = False
        await queue.run(node, lambda _, jobs: jobs.resume())
        if rng.random() < 0.5:
            await trio.sleep(0.02)
            await queue.run(node, lambda _, jobs: jobs.pause())
            is_paused = True
            await trio.sleep(0.1)
    is_paused = False
    await queue.run(node, lambda _, jobs: jobs.resume())
    await trio.sleep(10)
    assert (await node.call(queue.state, "k"), broken) == ([*range(40)], [])


@pytest.mark.swimring_allow_gaps
@pytest.mark.parametrize("is_paused", [True, False])
async def test_an_owner_that_has_stalled_in_a_read_asks_the_database_before_it_begins(cluster, is_paused, monkeypatch):
    async def read_and_stall(*arguments, read=Backlog.read, **keywords):
        found = await read(*arguments, **keywords)
        monkeypatch.setattr(Backlog, "read", read)
        owner.pause()
        await trio.sleep(0.01)
        return found

    queue = Queue(do_nothing)
    node = await queue.start(cluster, 3)
    owner = cluster.owner_of("k")
    monkeypatch.setattr(Backlog, "read", read_and_stall)
    await node.call(queue.add, "k", [1, 2])
    await trio.sleep(0.1)
    assert owner.paused
    if is_paused:
        await queue.run(node, lambda _, jobs: jobs.pause())
    await trio.sleep(5)
    owner.resume()
    await cluster.settled(consumers=True)
    assert queue.seen == ([] if is_paused else [(1, 1), (2, 1)])


@pytest.mark.parametrize("status", ["retry", "later"])
@pytest.mark.parametrize("pauses_after", [1.3, 5], ids=["in hand", "waiting"])
async def test_a_queue_that_has_failed_waits_for_the_same_after_a_pause(cluster, status, pauses_after):
    async def work(queue, request, record):
        await trio.sleep(0.3)
        raise Later(OWN_WAIT) if record.attempt > 1 and status == "later" else ConnectionError("the provider is down")

    queue = Queue(work, retry=[0.8, OWN_WAIT])
    node = await queue.start(cluster)
    await node.call(queue.add, "k", [1])
    await trio.sleep(pauses_after)
    await queue.run(node, lambda _, jobs: jobs.pause())
    await trio.sleep(5)
    await queue.run(node, lambda _, jobs: jobs.resume())
    assert [backlog.status async for backlog in node.backlogs(queue.jobs)] == [status]


@pytest.mark.swimring_allow_gaps
async def test_the_commands_take_each_existing_key_of_a_prefix_and_create_none(cluster, capfd):
    post = Post()
    node = (await cluster.start(3, post.app))[0].node
    await cluster.settled()
    for key in "empty", "failed", "failing":
        await node.call(post.edit, key, "append" * (key == "failed"))

    async def counts_of(line):
        status, out, err = await command(capfd, f"state {line}")
        assert ("created later" in err) == line.startswith("pause post letters --")
        return status, *json.loads(out).values()

    assert await counts_of("pause post letters failed") == (0, 1, 0, [])
    assert await counts_of("pause post letters --prefix fail") == (0, 1, 1, [])
    assert [await node.call(post.edit, key) for key in ("empty", "failed", "failing")] == [False, True, True]
    for line, expected in {
        "letters new": 1,
        "letters --prefix new": 1,
        "notes --all": 1,
        "letters --prefix=": 2,
    }.items():
        assert (await command(capfd, f"state pause post {line}"))[0] == expected
    assert await counts_of("resume post letters --all") == (0, 2, 1, [])
    assert len([key async for key in node.keys(post.app)]) == 3


@pytest.mark.swimring_allow_gaps
async def test_a_pause_names_the_keys_whose_node_lacks_the_consumer(cluster, capfd):
    queue = Queue(do_nothing)
    (old,) = await cluster.start(1, Queue(name="notes").app)
    node = await queue.start(cluster)
    keys = [f"k{number}" for number in range(8)]
    for key in keys:
        await node.call(queue.count, key, [1])
    status, out, _ = await command(capfd, "state pause queue jobs --all")
    failed = [failure["key"] for failure in json.loads(out)["failed"]]
    assert (status, sorted(failed)) == (1, [key for key in keys if cluster.owner_of(key) is old])


@pytest.mark.swimring_allow_gaps
async def test_the_commands_of_the_how_to_print_what_it_shows(cluster, capfd):
    program = program_of(HOW_TO, "# meters.py")

    @program.app.on("create", once=True)
    async def create(request: Request) -> None:
        program.meters.of(request).state = program.Meter()

    node = (await cluster.start(1, program.app))[0].node
    await node.call_many(create, ["acme-labs/0", *(f"acme/{number}" for number in range(120))])
    assert len(TYPED) == 2
    for line, shown in TYPED:
        assert await run_simulated([*line.split(), "--join", "n1:7979"]) == 0
        assert capfd.readouterr().out == f"{shown}\n"
