"""Each stored answer is that of one attempt, whatever breaks: `pytest examples/assistant --swimring-seeds 100`."""

from collections.abc import AsyncGenerator
from contextlib import aclosing
from itertools import repeat

import pytest
import trio

from examples.assistant import answers, chats, drafts, model
from examples.assistant.chats import Message
from swimring import Caller, Node, Request, Service
from swimring.testing import SimCluster

CHAT = "acme/work"
DONE, STOPPED = Message("end", "done"), Message("end", "stopped")


class Outside:
    """Records what the model has said in each attempt, and the idempotency key of each use of a tool."""

    def __init__(self) -> None:
        self.attempts: list[str] = []
        self.whole: list[str] = []
        self.tool_keys: list[str] = []
        self.tool_was_used = trio.Event()
        self._complete, self._use_tool = model.complete, model.use_tool

    async def complete(self, messages: list[tuple[str, str]]) -> AsyncGenerator[str | model.ToolCall]:
        number = len(self.attempts)
        self.attempts.append("")
        async with aclosing(self._complete(messages)) as parts:
            async for part in parts:
                if isinstance(part, str):
                    self.attempts[number] += part
                yield part
        self.whole.append(self.attempts[number])

    async def use_tool(self, call: model.ToolCall, *, idempotency_key: str) -> str:
        self.tool_keys.append(idempotency_key)
        self.tool_was_used.set()
        return await self._use_tool(call, idempotency_key=idempotency_key)

    def has_begun_with(self, text: str) -> bool:
        return any(attempt.startswith(text) for attempt in self.attempts)


@pytest.fixture
def outside(monkeypatch: pytest.MonkeyPatch) -> Outside:
    recorder = Outside()
    monkeypatch.setattr(model, "complete", recorder.complete)
    monkeypatch.setattr(model, "use_tool", recorder.use_tool)
    return recorder


@pytest.fixture
def endless_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "SECONDS_PER_TOKEN", 1)
    monkeypatch.setattr(model, "tokens_of", lambda _prompt, wording: repeat(f"{wording} "))


async def start(cluster: SimCluster) -> Node:
    """Start three nodes, and return a fourth that owns nothing and stands for the web server."""
    await cluster.start(3, *answers.services)
    [web] = await cluster.start(1)
    await cluster.settled()
    return web.node


async def read_until(caller: Caller, kind: str, chat: str = CHAT) -> list[Message]:
    seen = []
    async with caller.follow(chats.watch, chat) as records:
        async for record in records:
            seen.append(record.value)
            if record.value.kind == kind:
                break
    return seen


async def collect_drafts(caller: Caller, shown: list[str]) -> None:
    async with caller.follow(drafts.watch, CHAT) as stream:
        async for draft in stream:
            shown.append(draft.text)


async def run_id_of(caller: Caller) -> str:
    """Return the id of the one run, when it exists."""
    while not (runs := [run_id async for run_id, _ in answers.app.runs(caller, "running")]):  # noqa: ASYNC110
        await trio.sleep(0.1)
    return runs[0]


@pytest.mark.parametrize("fault", ["crash", "freeze", "drain"])
@pytest.mark.parametrize("owner", ["run", "chat", "draft"])
async def test_an_owner_ends_in_mid_answer(cluster: SimCluster, outside: Outside, owner: str, fault: str) -> None:
    await cluster.start(2, chats.app, answers.app)
    await cluster.start(2, drafts.app)  # on the same nodes, a draft has the owner of its chat
    node = (await cluster.start(1))[0].node
    await cluster.settled()
    shown: list[str] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(collect_drafts, node, shown)
        await node.call(answers.ask, CHAT, "Why?")
        await trio.sleep(1)
        victim = {
            "run": cluster.owner_of(await run_id_of(node), service=answers.app),
            "chat": cluster.owner_of(CHAT, service=chats.app),
            "draft": cluster.owner_of(CHAT, service=drafts.app),
        }[owner]
        if fault == "drain":
            await victim.drain()
        elif fault == "freeze":
            victim.freeze()
        else:
            victim.crash()
        _question, answer, end = await read_until(node, "end")
        nursery.cancel_scope.cancel()
    assert answer.text in outside.whole
    assert end == DONE
    assert any(shown)
    assert all(outside.has_begun_with(text) for text in shown)
    if fault == "drain":
        assert len(outside.attempts) == 1


async def test_an_answer_goes_on_while_its_drafts_are_too_slow(cluster: SimCluster, outside: Outside) -> None:
    stalled = Service("drafts")

    @stalled.on("show", idempotent=True)
    async def show(_request: Request, draft: drafts.Draft) -> None:  # noqa: ARG001 - a field of the message
        await trio.sleep_forever()

    node = (await cluster.start(1, chats.app, answers.app, stalled))[0].node
    await node.call(answers.ask, CHAT, "A long story, please")
    with trio.fail_after(60):
        assert (await read_until(node, "end"))[-1] == DONE
    assert len(outside.attempts) == 1 or cluster.history.faults  # in an exploration, a crash may repeat the attempt


@pytest.mark.parametrize("crashes", [False, True])
async def test_an_approved_tool_takes_effect_once(cluster: SimCluster, outside: Outside, *, crashes: bool) -> None:
    node = await start(cluster)
    await node.call(answers.ask, CHAT, "A refund, please")
    approval = len(await read_until(node, "approval"))
    await trio.sleep(10)
    assert not outside.tool_keys
    owner = cluster.owner_of(await run_id_of(node), service=answers.app)
    await node.call(answers.decide, CHAT, approval, is_allowed=True)
    await outside.tool_was_used.wait()
    if crashes:
        owner.crash()
    await node.call(answers.decide, CHAT, approval, is_allowed=True)
    seen = await read_until(node, "end")
    assert [message.kind for message in seen] == ["question", "answer", "approval", "tool", "answer", "end"]
    assert len(set(outside.tool_keys)) == 1
    assert len(outside.tool_keys) > crashes


@pytest.mark.parametrize("reason", ["denied", "stopped"])
async def test_a_tool_without_approval_is_not_used(cluster: SimCluster, outside: Outside, reason: str) -> None:
    node = await start(cluster)
    await node.call(answers.ask, CHAT, "A refund, please")
    approval = len(await read_until(node, "approval"))
    if reason == "denied":
        await node.call(answers.decide, CHAT, approval, is_allowed=False)
    else:
        await node.call(answers.stop, CHAT)
    assert (await read_until(node, "end"))[-1] == Message("end", reason)
    assert not outside.tool_keys


@pytest.mark.usefixtures("outside")
async def test_one_stream_has_the_drafts_and_each_message_once_until_the_deletion(cluster: SimCluster) -> None:
    node = await start(cluster)
    ids, texts = [], []
    async with node.follow(chats.screen, CHAT) as items:
        await node.call(answers.ask, CHAT, "Why?")
        async for item in items:
            if isinstance(item, tuple):
                texts.append(item[1])
                continue
            ids.append(item.id)
            if item.value.kind == "question":
                cluster.owner_of(CHAT, service=chats.app).crash()
            elif item.value.kind == "end":
                await node.call(chats.delete, CHAT)
    assert (ids, any(texts)) == ([1, 2, 3], True)


@pytest.mark.usefixtures("endless_answers")
async def test_stop_cuts_the_model_short_and_keeps_its_text(cluster: SimCluster, outside: Outside) -> None:
    node = await start(cluster)
    await node.call(answers.ask, CHAT, "Why?")
    async with node.follow(drafts.watch, CHAT) as stream:
        while not (await anext(stream)).text:
            pass
    with pytest.raises(chats.StillAnswering):
        await node.call(answers.ask, CHAT, "And then?")
    await node.call(answers.stop, CHAT)
    _question, *kept, end = await read_until(node, "end")
    assert (outside.whole, end) == ([], STOPPED)
    if kept:
        assert kept[0].text in outside.attempts
    else:  # in an exploration, the text may end with its node
        assert cluster.history.faults


@pytest.mark.usefixtures("endless_answers")
async def test_stop_closes_a_question_whose_run_has_ended_without_its_code(cluster: SimCluster) -> None:
    node = await start(cluster)
    await node.call(answers.ask, CHAT, "Why?")
    await answers.app.cancel(node, await run_id_of(node), force=True)
    await node.call(answers.stop, CHAT)
    await node.call(answers.stop, CHAT)
    await read_until(node, "end")
    await trio.sleep(5)
    assert [record.value for record in await node.call(chats.history, CHAT)].count(STOPPED) == 1


async def test_a_model_that_keeps_failing_closes_the_question(
    cluster: SimCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_prompt: str, _wording: int) -> list[str]:
        raise ConnectionError

    monkeypatch.setattr(model, "tokens_of", refuse)
    node = await start(cluster)
    await node.call(answers.ask, CHAT, "Why?")
    assert (await read_until(node, "end"))[1:] == [Message("end", "failed")]


async def test_tokens_do_not_reach_the_database_and_drafts_are_throttled(
    cluster: SimCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(model, "SECONDS_PER_TOKEN", 0.005)
    monkeypatch.setattr(model, "tokens_of", lambda _prompt, _wording: ["a few letters "] * 800)
    node = await start(cluster)
    shown: list[str] = []
    before, began = cluster.database.requests, trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(collect_drafts, node, shown)
        await node.call(answers.ask, CHAT, "Why?")
        await read_until(node, "end")
        nursery.cancel_scope.cancel()
    assert cluster.database.requests - before < 400
    assert len(shown) > 10
    assert sum(map(len, shown)) < drafts.CHARACTERS_PER_SECOND * (trio.current_time() - began + 1)


async def test_answers_are_whole_and_listed_under_random_faults(cluster: SimCluster, outside: Outside) -> None:
    await start(cluster)

    async def ask(caller: Node, number: int) -> int:
        return await caller.call(answers.ask, f"tenant{number}/work", "Why?")

    async def is_answered(caller: Node, number: int, _question: int) -> bool:
        _, answer, end = await read_until(caller, "end", f"tenant{number}/work")
        titles = (await caller.call(chats.mine, None, f"tenant{number}")).titles
        return answer.text in outside.whole and end == DONE and titles == {"work": "Why?"}

    async with cluster.load(ask, rate=1, check=is_answered) as load:
        await cluster.random_faults(15)
    assert load.acknowledged
    assert load.lost == 0
