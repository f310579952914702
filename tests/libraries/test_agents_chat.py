"""The page "Keep an agent's chat"."""

import pytest

from tests.support.suite.installed_libraries import needs
from tests.support.suite.page_files import DOCS, blocks_of, edit
from tests.support.suite.pytest_process import run_pytest

pytestmark = [pytest.mark.release, needs("pydantic_ai")]

ORDINARY_DAY = """
import asyncio
from dataclasses import dataclass

import trio
from chat import agent, app, ask, history
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

from swimring import CallError
from tests.support.simulation.ordinary_day import Day


@dataclass
class Price:
    cents: int


async def price() -> Price:
    return Price(3)


async def count(messages, info):
    if messages[-1].parts[0].part_kind == "user-prompt":
        yield {0: DeltaToolCall("price", "{}")}
        return
    for word in (str(len(messages) // 4), " before"):
        yield word
        await asyncio.sleep(1)


async def test_callers_that_ask_at_once_or_leave_keep_the_history_whole(cluster, monkeypatch):
    async def talk(key, leaves):
        async with one.node.open(ask, key, "Price?") as answer:
            async for _ in answer:
                if leaves:
                    break

    monkeypatch.setattr("chat.agent", type(agent)(FunctionModel(stream_function=count), tools=[price]))
    one, *_ = await cluster.start(3, app)
    async with trio.open_nursery() as nursery:
        for number in range(12):
            nursery.start_soon(talk, number % 3, number < 3)
    await trio.sleep(10)
    for key in range(3):
        contents = [getattr(message.parts[0], "content", None) for message in await one.node.call(history, key)]
        assert contents[2::4] == [{"cents": 3}] * 3
        assert contents[3::4] == ["0 before", "1 before", "2 before"]


async def test_answers_finish_in_a_roll_and_each_complete_one_is_stored_once(cluster, monkeypatch):
    async def act(visit):
        async with day.node.open(ask, visit.user, visit.id) as answer:
            assert "".join([text async for text in answer]).endswith(" before")

    monkeypatch.setattr("chat.agent", type(agent)(FunctionModel(stream_function=count), tools=[price]))
    day = await Day.begin(cluster, app, is_full=True)
    await day.run(act, crash_may_raise=CallError)
    histories = [await day.node.call(history, user) for user in day.users]
    day.assert_each_counts_once(question.parts[0].content for messages in histories for question in messages[::4])
"""


def test_the_program_passes_its_test_and_serves_many_callers(tmp_path):
    for kind, block in blocks_of((DOCS / "howto" / "keep-an-agents-chat.md").read_text()):
        edit(tmp_path, kind, block)
    (tmp_path / "test_day.py").write_text(ORDINARY_DAY)
    status, output = run_pytest(tmp_path, "-W", "error", "--tb=short")
    assert status == 0, output
