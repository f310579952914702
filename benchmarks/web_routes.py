"""A generated route beside a plain FastAPI route that makes the same call: ``nox -s bench -- web_routes``.

Both are called as a server calls them, in turns, so that the server's own time does not hide a difference.
"""

import argparse
import statistics
import time
from typing import Annotated

import trio
from fastapi import Body, Depends, FastAPI

from swimring import Caller, Request, Service, asgi
from tests.support.asgi_program import running_program

service = Service("bench")


@service.on("echo", idempotent=True)
async def echo(request: Request, text: str) -> str:
    return text


def program():
    web = FastAPI(lifespan=asgi.lifespan(service, listen="127.0.0.1:0", join=["127.0.0.1:1"]))
    web.include_router(asgi.routes(service))

    @web.post("/plain/echo", max_body_size=2**20)
    async def plain(
        text: Annotated[str, Body(embed=True)], mesh: Annotated[Caller, Depends(asgi.mesh)], key: str
    ) -> str:
        with trio.fail_after(30):
            return await mesh.call(echo, key, text)

    return web


async def main(rounds, requests):
    costs = {"bench": [], "plain": []}
    async with running_program(program()) as web:
        for _ in range(rounds):
            for name, found in costs.items():
                began = time.process_time()
                for _ in range(requests):
                    response = await web.post(f"/{name}/echo?key=k", b'{"text": "hello"}')
                    assert response.body == b'"hello"'
                found.append((time.process_time() - began) / requests * 1e6)
    generated, plain = (statistics.median(found) for found in costs.values())
    text = f"generated {generated:.0f} µs, plain {plain:.0f} µs, ratio {generated / plain:.2f}"
    print(f"processor time of a request: {text}")  # noqa: T201 - the result


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    trio.run(main, *((5, 100) if parser.parse_args().quick else (21, 300)))
