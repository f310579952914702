"""The answer that is being written, in a key in memory that has the name of its conversation.

Each draft is the whole text so far, and replaces the last. So a draft may be lost, and a retry may begin anew.
"""

from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass

import trio

from swimring import Caller, CallError, Request, Service

SHORTEST_PAUSE = 0.1
CHARACTERS_PER_SECOND = 20_000
"""What the drafts of one answer may send. Without this bound, traffic grows with the square of the answer's length."""


@dataclass
class Draft:
    """The text that follows the message with the id ``after``. A page hides it when a later message has arrived."""

    after: int = 0
    text: str = ""


app = Service("drafts")
drafts = app.own_keys(Draft, forget_after=600, replicas=0)


@app.on("show", idempotent=True)  # with once=True, a retried step would skip each call that equals an earlier one
async def show(request: Request, draft: Draft) -> None:
    """Replace the draft."""
    drafts.of(request).state = draft


@app.on("watch", idempotent=True, shared=True)
async def watch(request: Request) -> AsyncIterator[Draft]:
    """Yield the draft, and each later one."""
    async for draft in drafts.of(request).changes():
        yield draft or Draft()


async def keep_showing(caller: Caller, chat: str, draft: Draft) -> None:
    """Send ``draft`` while another task adds to it. The model never waits for this, and a failure loses nothing."""
    shown = None
    while True:
        text = draft.text
        if text != shown:
            with suppress(CallError, trio.TooSlowError):
                await caller.within(2).call(show, chat, Draft(draft.after, text))
                shown = text
        await trio.sleep(max(SHORTEST_PAUSE, len(text) / CHARACTERS_PER_SECOND))
