"""A queue of mails with default settings. Its provider is a file: it takes a mail at once, and answers after 3 s."""

from pathlib import Path

import trio

from swimring import DueRecord, Request, Service

app = Service("mails")
letters = app.own_keys(int, durable=True).records("letters", tuple[str, int], keep=0)


@app.on("post", once=True)
async def post(request: Request, provider: str, number: int) -> None:
    letters.of(request).append((provider, number))


@letters.consume()
async def deliver(request: Request, record: DueRecord[tuple[str, int]]) -> None:
    provider, number = record.value
    with Path(provider).open("a") as file:  # noqa: ASYNC230 - no cancellation may come between the mail and its line
        file.write(f"{number}\n")
    await trio.sleep(3)
