"""A program for release 0.3, which gains records and an index where the release has them."""

from dataclasses import dataclass

import swimring
from swimring import Request, Service

IS_NEW = hasattr(swimring, "Record")


@dataclass
class Notebook:
    user: str = ""


app = Service("notebooks")
notebooks = app.own_keys(Notebook, durable=True, **({"find_by": ["user"]} if IS_NEW else {}))
notes = notebooks.records("notes", str) if IS_NEW else None


@app.on("give", once=True)
async def give(request: Request, user: str) -> bool:
    """Return whether a new node has saved the key."""
    notebooks.of(request).state.user = user
    return IS_NEW


@app.on("delete", once=True)
async def delete(request: Request) -> None:
    await notebooks.of(request).delete()


@app.on("write", once=True)
async def write(request: Request, text: str) -> int:
    return notes.of(request).append(text)


@app.on("read", idempotent=True)
async def read(request: Request) -> list[str]:
    return [record.value for record in await notes.of(request).page()]
