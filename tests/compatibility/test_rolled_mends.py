"""The mends of the faults of release 0.9, while one cluster is rolled from that release to today and back.

Processes are dear, so all trials share three. Each trial is a task that passes through the five stages of the roll:

    old     old + new     new     new + back     back        "old" and "back" run release 0.9

No trial waits for a time, and no node is declared dead.
"""

import signal
import sys
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import count
from typing import Annotated

import httpx
import pytest
import trio
from fastapi import FastAPI, Query

from swimring import CallError, InvalidRequest, asgi, open_node
from tests.compatibility.conftest import ROOT, extract
from tests.support.releases import mended_shop as program
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import environment, started

pytestmark = pytest.mark.release

STAGES = ("old",), ("old", "new"), ("new",), ("new", "back"), ("back",)


class Roll:
    """The cluster, and the barrier at which the trials wait for its next stage."""

    def __init__(self, nursery, folder):
        self._nursery = nursery
        self.folder = folder
        release = extract("0297ecff", folder / "release", "swimring")
        self._versions = {"old": release, "new": ROOT, "back": release}
        self.processes = {}
        self.node = None
        """A node of today without services, which calls all the others."""
        self._begun = {names: trio.Event() for names in STAGES}
        self._done = trio.Semaphore(0)
        self._numbers = count()

    async def stages(self):
        """Yield the names of the nodes in each stage. The stage lasts until all trials have asked for the next one."""
        for names, begun in self._begun.items():
            await begun.wait()
            yield names
            self._done.release()

    async def mixed_stages(self):
        """Yield the name of the node of 0.9 in the two stages that have both releases."""
        async for names in self.stages():
            if len(names) == 2:
                yield next(name for name in names if name != "new")

    def key_at(self, name, service="shop"):
        """Return an unused key of that node."""
        keys = (f"k{number}" for number in self._numbers)
        return next(key for key in keys if self.node.lookup(key, service).name == name)

    async def request_from(self, name, message):
        """Let that node send the message."""
        return await self.node.peer(name).request({"ns": "shop", "cmd": "relay", "message": message})

    @asynccontextmanager
    async def python(self, name, *arguments):
        """Run Python with the release of that node."""
        version = self._versions[name]
        environ = {**environment(), "PYTHONPATH": str(version)}
        async with started(*arguments, command=[sys.executable], environ=environ, cwd=version) as process:
            yield process

    async def address_of(self, name):
        return await self.processes[name].wait_address()

    async def start(self, name, seed):
        async def run(task_status):
            async with self.python(name, program.__file__, name, seed, str(self.folder / "shop.sqlite")) as process:
                task_status.started(process)
                await process.wait_ended()

        self.processes[name] = await self._nursery.start(run)
        return await self.address_of(name)

    async def run_stage(self, *names):
        """Wait until all nodes have the rings of these nodes, and then until all trials have passed that stage."""
        for service in program.SERVICES:
            await self.node.wait_ring(service, nodes=len(names))
        for name in names:
            await self.node.peer(name).request({"ns": "shop", "cmd": "settle", "nodes": len(names)})
        self._begun[names].set()
        for _ in TRIALS:
            await self._done.acquire()

    async def stop(self, name):
        self.processes[name].signal(signal.SIGTERM)
        assert await self.processes[name].wait_ended() == 0, self.processes[name].said


async def a_follower_that_filters_keeps_nothing_and_misses_nothing(roll):
    async with AsyncExitStack() as stack:
        items = None
        async for names in roll.stages():
            items = items or await stack.enter_async_context(roll.node.follow(program.mentions, "lobby"))
            await roll.node.call(program.post, "lobby", ["all", "+".join(names), "all"])
            assert (await anext(items))[0] == "+".join(names)
            for caller in names if "new" in names else ():
                room = roll.key_at("new")
                await roll.node.call(program.post, room, ["all"] * 20 + ["ada"])
                message = {"ns": "shop", "cmd": "first_mention", "room": room}
                assert await roll.node.peer(caller).request(message) == ["ada", 0]


BLOCKING = """
import _thread, sys
from collections.abc import AsyncIterator
import anyio, anyio._backends._asyncio
from swimring import Request, Service
from swimring._internal import platforms
from swimring.client import connect_blocking

@Service("shop").on("hang", idempotent=True)
async def hang(request: Request) -> AsyncIterator[str]:
    yield ""

group = anyio._backends._asyncio.TaskGroup
create_task = group.create_task
group.start_soon = lambda tasks, run, *args, name=None: create_task(tasks, run(*args))
del group.create_task, anyio.abc.TaskGroup.create_task

async def interrupt_a_stream(mesh):
    async with mesh.open(hang, key) as items:
        await anext(items)
        _thread.interrupt_main()  # as on Windows, it wakes no thread
        await anyio.sleep_forever()

with connect_blocking(sys.argv[1], cluster="rolled") as mesh:
    mesh.run(lambda mesh: mesh.wait_ring("shop", nodes=2))
    platforms._is_unix = lambda: False
    for key in sys.argv[2:]:
        try:
            mesh.run(interrupt_a_stream)
        except KeyboardInterrupt:
            print("paid", mesh.request({"ns": "shop", "cmd": "pay", "key": key}, once=True))
"""


async def the_blocking_client_needs_no_new_anyio_and_ends_at_ctrl_c(roll):
    async for old in roll.mixed_stages():
        keys = roll.key_at(old), roll.key_at("new")
        async with roll.python("new", "-c", BLOCKING, await roll.address_of(old), *keys) as client:
            assert await client.wait_ended() == 0, client.said
        assert client.said.count("paid 1") == 2


async def the_shared_probes_of_many_reminders_find_each_cycle(roll):
    async def close_cycle(prices, shop):
        await roll.node.call(program.plan, prices, "refresh", shop)
        is_found = False
        while not is_found:
            with suppress(InvalidRequest):  # if the machine stalls for ten seconds, the order may be the victim
                is_found = await roll.node.call(program.order, shop, prices)

    async for old in roll.mixed_stages():
        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(close_cycle, roll.key_at(old), roll.key_at("new"))
                nursery.start_soon(close_cycle, roll.key_at("new"), roll.key_at(old))


async def runs_under_a_time_limit_give_way_and_end_on_any_release(roll):
    waiting = []
    async for names in roll.stages():
        for name in names:
            for _ in range(program.AT_ONCE // 2):
                waiting.append(roll.key_at(name, "flows"))
                await program.approval.start(roll.node, waiting[-1])
        if "new" in names:
            guests = [roll.key_at("new", "flows") for _ in range(program.AT_ONCE)]
            for guest in guests:
                await program.meeting.start(roll.node, guest, guests[0])
            for guest in guests:
                await program.meeting.result(roll.node, guest)
        for run_id in waiting if names == STAGES[-1] else ():
            await program.approved.send(roll.node, run_id, None)
            assert await program.approval.result(roll.node, run_id)


async def a_state_with_its_own_comparison_is_written(roll):
    written = []
    async for names in roll.stages():
        if "new" in names:
            written.append(roll.key_at("new", "carts"))
            message = {"ns": "carts", "cmd": "add", "key": written[-1], "price": 100}
            assert [await roll.request_from(caller, message) for caller in (names[0], names[-1])] == [590, 690]
        assert [await roll.node.call(program.prices, key) for key in written] == [[100, 100]] * len(written)


async def a_wrong_list_is_refused_and_a_long_one_is_read(roll):
    async for old in roll.mixed_stages():
        for caller, owner in (old, "new"), ("new", "new"), ("new", old):
            message = {"ns": "shop", "cmd": "count", "key": roll.key_at(owner)}
            assert await roll.request_from(caller, message | {"prompt": {"parts": ["a", {"url": "b"}] * 500}}) == 1000
            with pytest.raises(CallError, match=r"parts\[0\]"):
                await roll.request_from(caller, message | {"prompt": {"parts": [0] * 3000}})


async def a_deep_tree_is_refused_but_a_stored_one_is_written_again(roll):
    def nested(levels):
        return {"of": nested(levels - 1)} if levels else 1

    visit = {"ns": "formulas", "cmd": "visit", "key": "stored"}
    visits = 0
    async for names in roll.stages():
        if not visits:
            visits = (await roll.request_from("old", visit | {"formula": nested(13)}))["visits"]
        for caller in names:
            visits += 1
            assert await roll.request_from(caller, visit) == nested(13) | {"visits": visits}
            if "new" in names:
                deep = visit | {"key": roll.key_at("new", "formulas"), "formula": nested(28)}
                with pytest.raises(CallError, match="Literal tag"):
                    await roll.request_from(caller, deep)


async def calls_without_a_name_all_count(roll):
    paid = []
    async for _ in roll.stages():
        for name in None, None, "", "":
            paid.append(await roll.node.repeated_as(name).call(program.pay, "unnamed"))
    assert paid == [*range(1, 21)]


async def several_keys_reach_only_a_dependency_that_takes_them(roll):
    async def one(key: str) -> str:
        return key

    async def first(key: Annotated[list[str], Query()]) -> str:
        return key[0]

    web = FastAPI()
    for dependency in one, first:
        web.include_router(asgi.routes(program.name, given={"key": dependency}), prefix=f"/{dependency.__name__}")
    async with httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url="http://localhost") as client:
        async for old in roll.mixed_stages():
            web.state.swimring = roll.node
            for key in roll.key_at(old), roll.key_at("new"):
                assert (await client.get(f"/one/shop/name?key={key}&key=other")).status_code == 422
                assert f'data: "{key}"' in (await client.get(f"/one/shop/name?key={key}")).text
                assert f'data: "{key}"' in (await client.get(f"/first/shop/name?key={key}&key=other")).text


async def the_fence_of_a_lock_rises(roll):
    fences = []
    async for _ in roll.stages():
        async with program.locks.hold(roll.node, "printer") as lock:
            fences.append(lock.fence.number)
    assert fences == sorted(set(fences))


CONTRACT = """
from swimring import Request, Service

app = Service("shop")

@app.on("pay", once=True)
async def pay(request: Request, cents: int = 1) -> int: ...
"""


async def contract_check_warns_of_a_float_on_nodes_of_both_releases(roll):
    (contract := roll.folder / "shop_api.py").write_text(CONTRACT)
    async for old in roll.mixed_stages():
        command = "-m", "swimring", "contract", "check", f"{contract}:app", *await options_for(roll, old)
        async with roll.python("new", *command) as check:
            assert await check.wait_ended() == 0, check.said
        (warning,) = (line for line in check.said.splitlines() if "counts twice" in line)
        assert ", ".join(sorted([old, "new"])) in warning


async def the_notes_of_each_release_are_read_by_the_other_and_a_pattern_warns(roll):
    async for names in roll.stages():
        if len(names) == 2:
            continue
        (name,) = names
        if name != "old":
            await roll.processes[name].wait_said(f"the transfer for {name} has paid")
            assert await roll.node.call(program.balance, f"for {name}") == 1
        if successor := {"old": "new", "new": "back"}.get(name):
            await roll.node.call(program.plan, f"payer of {successor}", "transfer", successor)
            await roll.processes[name].wait_said(f"the transfer for {successor} has paid")
    assert "malformed" not in roll.processes["new"].said
    assert "7 never matches" in roll.processes["new"].said


TRIALS = (
    a_follower_that_filters_keeps_nothing_and_misses_nothing,
    the_blocking_client_needs_no_new_anyio_and_ends_at_ctrl_c,
    the_shared_probes_of_many_reminders_find_each_cycle,
    runs_under_a_time_limit_give_way_and_end_on_any_release,
    a_state_with_its_own_comparison_is_written,
    a_wrong_list_is_refused_and_a_long_one_is_read,
    a_deep_tree_is_refused_but_a_stored_one_is_written_again,
    calls_without_a_name_all_count,
    several_keys_reach_only_a_dependency_that_takes_them,
    the_fence_of_a_lock_rises,
    contract_check_warns_of_a_float_on_nodes_of_both_releases,
    the_notes_of_each_release_are_read_by_the_other_and_a_pattern_warns,
)
ADVISING_AT_ONCE = """
import sys
from swimring.cli import main
from swimring.cli.cluster import operate

operate._ADVISES_AFTER = 0
main(sys.argv[1:])
"""


async def options_for(roll, name):
    return "--join", await roll.address_of(name), "--cluster", "rolled", "--within", str(HANGS)


async def drain_says_why_a_node_of_0_9_stays(roll):
    async with roll.python("new", "-c", ADVISING_AT_ONCE, "drain", "old", *await options_for(roll, "new")) as drain:
        await drain.wait_said("it never leaves: stop its process")
        await roll.node.wait_ring("shop", nodes=1)  # the request has arrived
        await roll.stop("old")
        assert await drain.wait_ended() == 0, drain.said


async def the_drain_of_0_9_ends_at_a_node_that_stays(roll):
    async with roll.python("back", "-m", "swimring", "drain", "new", *await options_for(roll, "back")) as drain:
        assert await drain.wait_ended() != 0
    assert "its program has not left" in drain.said
    await roll.stop("new")


async def test_each_mend_holds_in_a_roll_from_0_9_and_in_the_rollback(tmp_path):
    async with AsyncExitStack() as stack:
        stack.enter_context(trio.fail_after(HANGS))
        roll = Roll(await stack.enter_async_context(trio.open_nursery()), tmp_path)
        seed = await roll.start("old", "127.0.0.1:1")
        caller = open_node(cluster="rolled", listen="127.0.0.1:0", join=[seed], profile=program.PATIENT)
        roll.node = await stack.enter_async_context(caller)
        async with trio.open_nursery() as nursery:
            for trial in TRIALS:
                nursery.start_soon(trial, roll)
            await roll.run_stage("old")
            seed = await roll.start("new", seed)
            await roll.run_stage("old", "new")
            await drain_says_why_a_node_of_0_9_stays(roll)
            await roll.run_stage("new")
            await roll.start("back", seed)
            await roll.run_stage("new", "back")
            await the_drain_of_0_9_ends_at_a_node_that_stays(roll)
            await roll.run_stage("back")
        roll.processes["back"].signal(signal.SIGKILL)
        roll.node.hurry()
