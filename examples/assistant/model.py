"""A stand-in for a language model: slow, and the same for the same question."""

import random
from collections.abc import AsyncGenerator

import trio

SECONDS_PER_TOKEN = 0.08
PHRASES = (
    "that is a good question",
    "it depends on what you measure",
    "a simple design is often the quickest",
    "write the failure down as a test",
    "the database has seen worse",
    "nobody has regretted a backup",
)


def answer_to(question: str) -> list[str]:
    """Return all tokens of the answer."""
    dice = random.Random(question)  # noqa: S311 - it chooses phrases
    text = " ".join(f"{phrase.capitalize()}." for phrase in dice.sample(PHRASES, 5))
    return [f"{word} " for word in text.split()]


async def generate(question: str, begun: list[str]) -> AsyncGenerator[str, None]:
    """Yield the tokens behind those with which the answer has ``begun``. A real model gets these as a prefix."""
    for token in answer_to(question)[len(begun) :]:
        await trio.sleep(SECONDS_PER_TOKEN)
        yield token
