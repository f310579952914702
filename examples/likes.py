"""The service of README: ``swimring dev examples/likes.py:app``."""

from swimring import Request, Service

app = Service("likes")
likes = app.own_keys(int, durable=True)  # each key has an int, stored in SQLite or PostgreSQL


@app.on("like", once=True)  # if a crash makes swimring repeat this call, it still counts once
async def like(request: Request) -> int:
    own = likes.of(request)
    own.state += 1
    return own.state
