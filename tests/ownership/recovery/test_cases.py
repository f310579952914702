"""The named cases of the recovery after a pause or a partition: see `swimring.ownership.recovery`."""

from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import trio

from swimring.errors import InvalidRequest, OwnershipLost
from swimring.identity import Fence
from swimring.ownership.recovery.messages import KeyQuestion
from swimring.ownership.recovery.partition_recovery import CHECKPOINTS_WAIT_FOR
from swimring.service import Service
from swimring.state import StateCopy
from tests.support.state.ownership_nodes import JOURNEY, PausingHost, open_nodes

LATER = Fence(2**62, "b")
KEYS = {"k1", "k2"}


class Scene:
    """Node a owns all keys, and has two of them open."""

    def __init__(self, nodes, host):
        self.a, self.b, self.c = nodes
        self.owned = Service("kv").own_keys(int, budget=10, replicas=0)
        self._host = host

    def believe(self, node, **weights):
        node.believe(**weights)

    async def call(self, key, handler=None):
        async def read(own):
            return own.state

        return await self.a.ownership.run(self.owned, key, handler or read)

    async def write(self, key):
        async def add(own):
            own.state += 1
            await own.checkpoint()

        await self.call(key, add)

    def pause(self):
        self._host.paused += 15

    async def pause_and_recover(self):
        self.pause()
        await trio.sleep(5)

    async def partition(self):
        self.believe(self.a, a=1)
        await trio.sleep(2)

    async def heal(self):
        self.believe(self.a, a=1, b=0)
        await trio.sleep(3 * JOURNEY)

    def take_over(self, node, key):
        node.ownership.store.promise(("kv", key.encode()), LATER)

    def replace_answers(self, cmd, wrong):
        right = self.b.answer

        async def answer(asked, **fields):
            return wrong if asked == cmd else await right(asked, **fields)

        self.b.answer = answer

    @property
    def open_keys(self):
        return {open_key.key.decode() for open_key in self.a.ownership.open_keys()}


@asynccontextmanager
async def open_scene():
    host = PausingHost()
    async with open_nodes("a", "b", "c", hosts={"a": host}) as nodes:
        scene = Scene(nodes, host)
        for node in nodes:
            scene.believe(node, a=1, b=0)
        await trio.sleep(20)
        for key in sorted(KEYS):
            await scene.call(key)
        yield scene


async def test_unnoticed_pause(autojump_clock, caplog):
    async with open_scene() as scene:
        await scene.pause_and_recover()
        assert scene.open_keys == KEYS
        assert (scene.b.asked["presence"], scene.b.asked["superseded"]) == (1, 0)
    (line,) = [record for record in caplog.records if record.event == "key.frozen"]
    assert 15 <= line.args[0] <= 18
    assert line.args[1:] == (2, 0)


async def test_takeover_during_a_pause(autojump_clock, caplog):
    async with open_scene() as scene:
        scene.believe(scene.b, b=1)
        scene.take_over(scene.b, "k1")
        await scene.pause_and_recover()
        assert scene.open_keys == {"k2"}
    assert "1 open keys stay here, 1 may have been opened" in caplog.text


async def test_takeover_during_a_partition(autojump_clock):
    async with open_scene() as scene:
        await scene.partition()
        scene.take_over(scene.b, "k1")
        await scene.heal()
        assert scene.open_keys == {"k2"}


async def test_newcomer(autojump_clock):
    async with open_scene() as scene:
        scene.a.view.listens = True
        scene.believe(scene.b, a=1, b=0, c=0)
        scene.believe(scene.c, c=1)
        scene.take_over(scene.c, "k1")
        await scene.pause_and_recover()
        assert scene.open_keys == {"k2"}


async def test_second_pause(autojump_clock):
    async with open_scene() as scene, trio.open_nursery() as nursery:
        scene.pause()
        nursery.start_soon(scene.call, "k2")
        await trio.sleep(1.5 * JOURNEY)  # b has answered that it never lost a, and the answer is in flight
        scene.believe(scene.b, b=1)
        scene.take_over(scene.b, "k1")
        await scene.pause_and_recover()
        assert scene.open_keys == {"k2"}
        assert scene.b.asked["presence"] == 2


async def test_moving_key(autojump_clock):
    async def hang(own):
        await trio.sleep_forever()

    async def call_for_ever():
        with pytest.raises(OwnershipLost):
            await scene.call("k1", hang)

    async with open_scene() as scene, trio.open_nursery() as nursery:
        nursery.start_soon(call_for_ever)
        await trio.sleep(1)
        scene.believe(scene.a, a=0, b=1)
        await trio.sleep(1)
        assert scene.open_keys == {"k1"}
        await scene.pause_and_recover()
        assert scene.open_keys == set()
        assert scene.b.asked["presence"] == 0


@pytest.mark.parametrize(
    ("cmd", "wrong", "left_open"),
    [("presence", "yes", {"k2"}), ("superseded", "no", set()), ("superseded", [False], set())],
)
async def test_unknown_answer_after_a_pause(autojump_clock, cmd, wrong, left_open):
    async with open_scene() as scene:
        scene.believe(scene.b, b=1)
        scene.take_over(scene.b, "k1")
        scene.replace_answers(cmd, wrong)
        await scene.pause_and_recover()
        assert scene.open_keys == left_open


@pytest.mark.parametrize("wrong", ["no", [[2**62, "b"]], ["no", "no"]])
async def test_unknown_answer_after_a_partition(autojump_clock, wrong):
    async with open_scene() as scene:
        await scene.partition()
        scene.replace_answers("fences", wrong)
        await scene.heal()
        assert scene.open_keys == KEYS


async def test_restarted_member(autojump_clock):
    async with open_scene() as scene:
        me, restarted = scene.a.view.members
        await scene.partition()
        scene.a.view.members = me, replace(restarted, generation=2)
        scene.a.rings.update(scene.a.view.members)
        scene.a.rings.flush()
        await trio.sleep(2)
        assert set(scene.a.rings.snapshot.members) == {"a", "b"}
        assert scene.b.asked["fences"] == 0


async def test_one_sided_loss(autojump_clock):
    async with open_scene() as scene:
        scene.take_over(scene.b, "k1")
        scene.a.ownership.on_revived()
        await trio.sleep(3 * JOURNEY)
        assert scene.open_keys == {"k2"}


@pytest.mark.parametrize(("writes_here", "left_open"), [(False, {"k2"}), (True, KEYS)])
async def test_missed_write(autojump_clock, writes_here, left_open):
    async with open_scene() as scene:
        await scene.partition()
        copy = StateCopy(state_key=("kv", b"k1"), fence=Fence(1, "b"), sequence=1, replicas=1, state=b"\x07")
        scene.b.ownership.store._promises.clear()  # as if b had never seen the claim of a
        scene.b.ownership.store.put(copy)
        if writes_here:
            await scene.write("k1")
        await scene.heal()
        assert scene.open_keys == left_open


async def test_silent_member(autojump_clock):
    async with open_scene() as scene:
        await scene.partition()
        scene.b.ignores.add("fences")
        began = trio.current_time()
        await scene.heal()
        await scene.write("k1")
        assert trio.current_time() - began == pytest.approx(CHECKPOINTS_WAIT_FOR, abs=3 * JOURNEY)
        assert scene.a.ownership._replicated.partition_recovery.is_asking


async def test_a_recovery_ends_when_its_member_has_answered(autojump_clock):
    async with open_scene() as scene:
        await scene.partition()
        await scene.heal()
        recovery = scene.a.ownership._replicated.partition_recovery
        assert not recovery.is_asking
        assert not recovery.checkpoint_holds


@pytest.mark.parametrize("last_write", [None, (Fence(3, "b"), 4)])
def test_a_question_is_read_as_it_was_written(last_write):
    question = KeyQuestion(("kv", b"k"), Fence(7, "a"), last_write)
    assert KeyQuestion.from_wire(question.to_wire()) == question


def test_a_malformed_question_is_refused():
    with pytest.raises(InvalidRequest, match="malformed"):
        KeyQuestion.from_wire(["kv", b"k", "seven", "a"])
