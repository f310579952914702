"""Stands for a card company: it charges once for each idempotency key, and declines cards that end in 0002."""

from dataclasses import dataclass, field
from typing import Annotated

from fastapi import FastAPI, Header, HTTPException


@dataclass
class Charge:
    """Money that was taken from a card."""

    card: str
    cents: int


@dataclass
class Bank:
    """The books of the bank."""

    charges: dict[str, Charge] = field(default_factory=dict)
    """By idempotency key."""
    is_down: bool = False
    """While it is down, it charges and then fails to say so, which is the worst case for its caller."""

    def program(self) -> FastAPI:
        web = FastAPI(title="bank")

        @web.post("/charges")
        async def charge(charge: Charge, idempotency_key: Annotated[str, Header()]) -> dict[str, str]:
            if charge.card.endswith("0002"):
                raise HTTPException(402)
            self.charges.setdefault(idempotency_key, charge)
            if self.is_down:
                raise HTTPException(503)
            return {"receipt": idempotency_key}

        @web.post("/outage")
        async def outage(*, down: bool) -> int:
            """Begin or end an outage; return the number of charges."""
            self.is_down = down
            return len(self.charges)

        return web
