"""Conversations as durable keys: each message is a record, and an index lists the conversations by tenant."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import datetime
from typing import Literal

import trio

from swimring import Record, Request, Service

from . import drafts
from .drafts import Draft, show

PAGE = 200


@dataclass
class Conversation:
    """The state stays small, however long the history grows. Its key is ``TENANT/ANYTHING``."""

    tenant: str = ""
    title: str = ""
    asked: datetime | None = None
    run_id: str = ""
    """The run that answers the last question; empty when that question is closed."""


@dataclass
class Message:
    """A question, or a part of what follows it. An ``end`` closes the question, and its text says why."""

    kind: Literal["question", "answer", "approval", "tool", "end"]
    text: str


@dataclass
class Listing:
    """One page of the conversations of a tenant, the latest first."""

    titles: dict[str, str]
    after: str | None


class StillAnswering(Exception):
    """The last question is not closed yet."""

    def __str__(self) -> str:
        """Return the reason that a page shows."""
        return "the last question is still being answered"


app = Service("chats", errors=[StillAnswering])
conversations = app.own_keys(Conversation, durable=True, find_by=[("tenant", "asked")])
messages = conversations.records("messages", Message)


@app.on("add", once=True)
async def add(request: Request, run_id: str, message: Message) -> int:
    """Store a message of a run, unless its question is closed. Return the id of the last message."""
    own, stored = conversations.of(request), messages.of(request)
    if own.state.run_id == run_id:
        stored.append(message)
        if message.kind == "end":
            own.state.run_id = ""
    return stored.last_id


@app.on("history", idempotent=True, shared=True)
async def history(request: Request, before: int | None = None) -> list[Record[Message]]:
    """Return the last messages, or those before an id."""
    return (await messages.of(request).page(before=before, limit=PAGE, reverse=True))[::-1]


@app.on("watch", idempotent=True, shared=True)
async def watch(request: Request, after: int = 0) -> AsyncIterator[Record[Message]]:
    """Yield each message behind an id. When the stream breaks, it goes on behind the last one that has arrived."""
    async for record in messages.of(request).follow(after):
        yield record


@app.on("screen", idempotent=True, shared=True)
async def screen(request: Request, after: int = 0) -> AsyncIterator[Record[Message] | tuple[int, str]]:
    """Yield the messages and the drafts in one stream, because a browser has six connections for all its windows."""
    to_page, items = trio.open_memory_channel[Record[Message] | tuple[int, str]](0)

    async def pass_messages() -> None:
        async for record in messages.of(request).follow(after):
            await to_page.send(record)  # only the very record lets a stream that breaks go on behind it
        nursery.cancel_scope.cancel()  # the conversation was deleted

    async def pass_drafts() -> None:
        async with request.node.follow(drafts.watch, request.key) as stream:
            async for draft in stream:
                await to_page.send((draft.after, draft.text))  # a `Draft` would look like a record on the wire

    async with trio.open_nursery() as nursery:
        nursery.start_soon(pass_messages)
        nursery.start_soon(pass_drafts)
        async for item in items:
            yield item


@app.on("delete", once=True, cancellable=False)
async def delete(request: Request) -> None:
    """Delete a conversation with its whole history."""
    own = conversations.of(request)
    if own.state.run_id:
        raise StillAnswering
    await request.node.call(show, request.key, Draft())
    await own.delete()


@app.on("mine", idempotent=True)
async def mine(request: Request, tenant: str, after: str | None = None) -> Listing:
    """List the conversations of a tenant. `find` has no route, so this handler decides whose it searches."""
    found = await request.node.find(conversations, {"tenant": tenant}, order="-asked", limit=50, after=after)
    return Listing({str(key).removeprefix(f"{tenant}/"): chat.title for key, chat in found.states.items()}, found.after)
