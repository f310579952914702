"""Each question starts a workflow, which answers it whether a page listens or not."""

from contextlib import aclosing, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Annotated
from uuid import uuid4

import trio
from pydantic import Field

from swimring import Reminder, Request
from swimring.recipes import NoSuchRun, RunCancelled, Step, WorkflowRun, Workflows

from . import chats, drafts, model
from .chats import Message, StillAnswering, add, conversations, history, messages

MOST_TRIES = 4


class ModelDown(Exception):
    """The model has failed too often."""


@dataclass
class Reply:
    """What the model has said in one try. After Stop, that is the text so far."""

    text: str
    tool_call: model.ToolCall | None


@dataclass
class Decision:
    """A person's answer to the message with the id ``approval``."""

    approval: int
    is_allowed: bool


app = Workflows("answers", errors=[ModelDown], keep=timedelta(hours=1))  # a run has a copy of its answer
app.started_by(conversations)
decided = app.signal("decided", Decision)
services = [chats.app, drafts.app, app]


async def listen(step: Step, earlier: list[Message], draft: drafts.Draft) -> model.ToolCall | None:
    """Add the model's tokens to ``draft``, and return the tool that the model wants to use."""
    tool_call = None
    try:
        async with aclosing(model.complete([(message.kind, message.text) for message in earlier])) as parts:
            async for part in parts:
                if isinstance(part, model.ToolCall):
                    tool_call = part
                else:
                    draft.text += part
    except ConnectionError as error:
        if step.attempt >= MOST_TRIES:  # otherwise swimring would retry for an hour
            raise ModelDown from error
        raise
    return tool_call


async def generate(step: Step, chat: str, after: int) -> Reply:
    """Ask the model, and show what it says. A retry begins anew, and only the try that returns is stored."""
    draft, tool_call = drafts.Draft(after), None
    with step.interruptible():
        earlier = [record.value for record in await step.node.call(history, chat, after + 1)]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(drafts.keep_showing, step.node, chat, draft)
            tool_call = await listen(step, earlier, draft)
            nursery.cancel_scope.cancel()
    return Reply(draft.text, tool_call)


async def use_tool(step: Step, call: model.ToolCall) -> str:
    """Use a tool. Stop does not interrupt this step, because its effect has to be recorded."""
    return await model.use_tool(call, idempotency_key=step.id)


async def is_approved(run: WorkflowRun, chat: str, call: model.ToolCall) -> bool:
    """Ask a person. No decision within a day is a refusal."""
    approval = await run.call(add, chat, run.id, Message("approval", f"{call.name} {call.argument}"))
    with suppress(TimeoutError):
        while True:
            decision = await run.wait(decided, within=timedelta(days=1))
            if decision.approval == approval:  # a second click on an earlier approval must not allow this tool
                return decision.is_allowed
    return False


async def converse(run: WorkflowRun, chat: str, after: int) -> str:
    """Let the model speak and use tools until it has finished. Return why it has."""
    while True:
        reply = await run.step(generate, chat, after)
        if reply.text:
            await run.call(add, chat, run.id, Message("answer", reply.text))
        await run.sleep(0)  # raises RunCancelled after Stop
        if reply.tool_call is None:
            return "done"
        if not await is_approved(run, chat, reply.tool_call):
            return "denied"
        result = await run.step(use_tool, reply.tool_call)
        after = await run.call(add, chat, run.id, Message("tool", result))


@app.workflow("answer", public=False)
async def answer(run: WorkflowRun, chat: str, question: int) -> None:
    """Answer the message with the id ``question``, and close it."""
    try:
        reason = await converse(run, chat, question)
    except RunCancelled:
        reason = "stopped"
    except ModelDown:
        reason = "failed"
    await run.call(add, chat, run.id, Message("end", reason))
    run.log.info("the answer has ended: %s", reason)


@chats.app.on("ask", once=True, cancellable=True)
async def ask(request: Request, text: Annotated[str, Field(pattern=r"\S", max_length=10_000)]) -> int:
    """Store a question. One commit has the record, the state, and the start of the run."""
    own = conversations.of(request)
    if own.state.run_id:
        raise StillAnswering
    question = messages.of(request).append(Message("question", text))
    own.state.tenant = request.key_text.partition("/")[0]
    own.state.title = own.state.title or text[:60]
    own.state.asked = datetime.now(UTC)
    own.state.run_id = str(uuid4())
    await answer.start(own, own.state.run_id, request.key_text, question)
    return question


@chats.app.on("stop", once=True)
async def stop(request: Request) -> None:
    """Stop the answer. A reminder does that, so that it is retried until the run exists and has been cancelled."""
    own = conversations.of(request)
    if own.state.run_id:
        await own.remind("cancel", after=0, data=own.state.run_id)


@conversations.on_reminder("cancel", shared=True)
async def cancel(request: Request, reminder: Reminder[str]) -> None:
    """Cancel a run. One that has not begun ends without running its code, so its question is closed here."""
    run_id = reminder.data
    if conversations.of(request).state.run_id != run_id:
        return
    await app.cancel(request.node, run_id)
    if (await app.status(request.node, run_id)).ended:
        await request.node.call(add, request.key, run_id, Message("end", "stopped"))


@chats.app.on("decide", idempotent=True, shared=True)
async def decide(request: Request, approval: int, is_allowed: bool) -> None:  # noqa: FBT001 - a field of the message
    """Allow or deny the tool of an approval. The first decision counts."""
    run_id = conversations.of(request).state.run_id
    if run_id and messages.of(request).last_id == approval:
        with suppress(NoSuchRun):  # it has just ended
            await decided.send(request.node, run_id, Decision(approval, is_allowed))
