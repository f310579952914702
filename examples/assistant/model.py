"""A stand-in for a language model. Like a real one it is slow, words each attempt differently, and cannot resume."""

import random
from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass

import trio

SECONDS_PER_TOKEN = 0.08
WORDINGS = 1000
PHRASES = (
    "that is a good question",
    "it depends on what you measure",
    "a simple design is often the quickest",
    "write the failure down as a test",
    "the database has seen worse",
    "nobody has regretted a backup",
)


@dataclass
class ToolCall:
    """The model's wish to use a tool."""

    name: str
    argument: str


def tokens_of(prompt: str, wording: int) -> list[str]:
    """Return one of the answers to a prompt."""
    dice = random.Random(wording)  # noqa: S311 - it chooses phrases
    phrases = dice.choices(PHRASES, k=60 if "long" in prompt else 5)
    text = " ".join(f"{phrase.capitalize()}." for phrase in phrases)
    return [f"{word} " for word in text.split()]


async def complete(messages: Sequence[tuple[str, str]]) -> AsyncGenerator[str | ToolCall]:
    """Yield the tokens that follow ``messages``, each of which has a kind and a text. A tool call comes last."""
    kind, prompt = messages[-1]
    for token in tokens_of(prompt, random.randrange(WORDINGS)):  # noqa: S311, TID251 - a simulation seeds it
        await trio.sleep(SECONDS_PER_TOKEN)
        yield token
    if kind == "question" and "refund" in prompt:
        yield ToolCall("refund", "order 7")


async def use_tool(call: ToolCall, *, idempotency_key: str) -> str:
    """Stand in for an outside system, which acts once for each idempotency key."""
    await trio.sleep(0.5)
    return f"Done: {call.name} {call.argument}, receipt {idempotency_key[:8]}"
