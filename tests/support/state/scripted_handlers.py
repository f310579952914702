"""Handlers that are rows of words: each is a method of `Script`, or seconds to wait."""

from dataclasses import dataclass

import trio


class Declined(Exception):
    pass


@dataclass
class Account:
    cents: int = 0


class Script:
    def __init__(self, own, bookings):
        self.own = own
        self.bookings = bookings
        self.held = self.answer = None

    async def do(self, word):
        if word.startswith("task:"):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.do, word.removeprefix("task:"))
        elif word.startswith("turn:"):
            async with self.own.turn():
                await self.do(word.removeprefix("turn:"))
        elif word[0].isdigit():
            await trio.sleep(float(word))
        else:
            await getattr(self.own if word in {"checkpoint", "delete"} else self, word)()

    async def hold(self):
        self.held = self.own.state

    async def read(self):
        self.answer = self.own.state.cents

    async def read_held(self):
        self.answer = self.held.cents

    async def add(self):
        self.own.state.cents += 10

    async def add_held(self):
        self.held.cents += 10

    async def assign(self):
        self.own.state = Account(7)

    async def assign_held(self):
        self.own.state = self.held

    async def spoil(self):
        self.own.state.cents = 0.5

    async def book(self):
        self.bookings.append(1)

    async def remind(self):
        await self.own.remind("later", after=3600)

    async def follow(self):
        self.own.changes()

    async def decline(self):
        raise Declined
