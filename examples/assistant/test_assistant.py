"""No token is lost or doubled, whatever the seed breaks: `pytest examples/assistant --swimring-seeds 100`."""

import random
from contextlib import suppress

import pytest
import trio

from examples.assistant import chats, model
from swimring import CallError, NodeClosed, Record
from swimring.testing import SimCluster, current_seed

USERS = ["ada", "bob"]
QUESTIONS = ["Why?", "How so?", "And then?"]


class Page:
    """A browser that loads the history, follows it for a while through any node, and reloads."""

    def __init__(self, cluster: SimCluster, user: str, topic: str) -> None:
        self.cluster, self.user, self.key = cluster, user, f"{user}/{topic}"
        self.dice = random.Random(f"{current_seed()} {self.key}")  # noqa: S311 - the seed repeats it
        self.shown: dict[int | str, chats.Piece] = {}

    async def converse(self) -> None:
        """Ask each question when the last one is answered, until all are."""
        while self.count("end") < len(QUESTIONS):
            await trio.sleep(self.dice.uniform(0, 2))
            with suppress(CallError, NodeClosed, chats.StillAnswering), trio.move_on_after(self.dice.uniform(0.5, 4)):
                if self.cluster.awake:
                    await self.visit()

    async def visit(self) -> None:
        node = self.dice.choice(self.cluster.awake).node
        last = await node.call(chats.history, self.key, self.user)
        for record in last:
            self.show(record)
        if (asked := self.count("question")) == self.count("end") < len(QUESTIONS):
            # Under its name, a question that the last visit may have sent counts once.
            await node.repeated_as(f"question {asked}").call(chats.ask, self.key, self.user, QUESTIONS[asked])
        last_id = int(last[-1].id) if last else 0
        async with node.follow(chats.watch, self.key, self.user, last_id) as records:
            async for record in records:
                last_id += 1
                assert record.id == last_id, "a piece is missing or repeated"
                self.show(record)

    def show(self, record: Record[chats.Piece]) -> None:
        assert self.shown.setdefault(record.id, record.value) == record.value, "a piece that was shown has changed"

    def count(self, kind: str) -> int:
        return sum(piece.kind == kind for piece in self.shown.values())


async def test_each_answer_arrives_whole_and_each_conversation_is_listed(cluster: SimCluster) -> None:
    await cluster.start(3, chats.app)
    await cluster.settled()
    pages = [Page(cluster, user, topic) for user in USERS for topic in ("work", "travel")]
    with trio.fail_after(600):
        async with trio.open_nursery() as nursery:
            for page in pages:
                nursery.start_soon(page.converse)
            await cluster.random_faults(20)

    expected = [text for question in QUESTIONS for text in (question, *model.answer_to(question), "")]
    for page in pages:
        assert [page.shown[number].text for number in sorted(page.shown)] == expected
    node = cluster.awake[0].node
    for user in USERS:
        titles = (await node.call(chats.mine, None, user)).titles
        assert titles == {page.key: QUESTIONS[0] for page in pages if page.user == user}
    with pytest.raises(PermissionError):
        await node.call(chats.history, "ada/work", "bob")
