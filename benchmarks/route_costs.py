"""Count the bytecodes of a request to a chosen path, and to a generated one: ``python -m benchmarks.route_costs``.

A request passes FastAPI and a sign-in, and calls a node in the same process, without a web server. The program has only
that route, or nine others before it. A dependency with ``yield`` leaves the fast path.
"""

# ruff: noqa: T201 - a program that prints
import logging
from collections.abc import AsyncIterator
from typing import Annotated

import trio
from fastapi import Cookie, Depends, FastAPI

from benchmarks.call_bytecodes import fewest_bytecodes
from swimring import Request, Service, asgi
from tests.support.web.asgi_program import running_program

app = Service("tabs")
tabs = app.own_keys(int, replicas=0)


async def show(request: Request) -> int:
    return tabs.of(request).state


async def add(request: Request, count: int) -> int:
    tabs.of(request).state += count
    return tabs.of(request).state


async def signed_in(session: Annotated[str, Cookie()] = "") -> str:
    return session


async def with_yield() -> AsyncIterator[None]:
    yield


SHOW, ADD = app.on("show", idempotent=True)(show), app.on("add", once=False)(add)
OTHERS = {f"POST /tabs/{{key}}/other{number}": app.on(f"other{number}", once=False)(add) for number in range(9)}
SHOWING, ADDING = ("POST", "/tabs/show?key=k", b"{}"), ("POST", "/tabs/add?key=k", b'{"count":1}')
CASES = {  # the routes, the generated request, and the chosen one
    "GET": ({"GET /tabs/{key}": SHOW}, SHOWING, ("GET", "/tabs/k", b"")),
    "POST": ({"POST /tabs/{key}/drinks": ADD}, ADDING, ("POST", "/tabs/k/drinks", ADDING[2])),
    "argument in the path": ({"POST /tabs/{key}/{count}": ADD}, ADDING, ("POST", "/tabs/k/1", b"{}")),
    "tenth route": (OTHERS | {"POST /tabs/{key}/drinks": ADD}, ADDING, ("POST", "/tabs/k/drinks", ADDING[2])),
}


async def count(routers, dependencies, request) -> int:
    web = FastAPI(lifespan=asgi.lifespan(app, listen="127.0.0.1:0", join=["127.0.0.1:1"], profile="wan"))
    for router in routers:
        web.include_router(router, dependencies=[*map(Depends, dependencies)])
    async with running_program(web) as running:

        async def ask() -> None:
            answer = await running.fetch(*request, content_type="application/json", cookie="session=ada")
            assert answer.status == 200, answer.body

        return min([await fewest_bytecodes(ask) for _ in range(4)])


async def main() -> None:
    for way, dependencies in ("fast path", [signed_in]), ("with yield", [signed_in, with_yield]):
        for title, (handlers, to_generated, to_chosen) in CASES.items():
            generated = await count([asgi.routes(*handlers.values(), any_key=True)], dependencies, to_generated)
            chosen = await count(
                [asgi.route(*each, any_key=True) for each in handlers.items()], dependencies, to_chosen
            )
            print(f"{way:<12}{title:<22}generated {generated:>6}   chosen {chosen:>6}   {chosen / generated:.2f}")


if __name__ == "__main__":
    logging.disable()  # each node warns that it is alone
    trio.run(main)
