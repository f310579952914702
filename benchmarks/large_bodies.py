"""How long the largest JSON bodies hold the event loop: ``nox -s bench -- large_bodies``.

Each body goes to a generated route, whose handler runs on the same node, and to a plain FastAPI route with the same
types, which calls nothing. Another task ticks meanwhile. The garbage collector is set as in ``swimring run``.
"""

import argparse
import gc
import json
import logging
import statistics
import time
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated

import pydantic
import trio
from fastapi import Body, FastAPI

from swimring import Request, Service, asgi
from swimring.cli.running.garbage_collector import collect_less_often
from tests.support.web.asgi_program import running_program


@dataclass
class Point:
    x: int


@dataclass
class Checked(Point):
    def __post_init__(self):
        assert self.x >= 0


class Model(pydantic.BaseModel):
    x: int


def items(item, count):
    return {"value": [item] * count}


BODIES = {
    "500,000 numbers": (list[int], items(1, 500_000)),
    "125,000 dataclasses": (list[Point], items({"x": 1}, 125_000)),
    "125,000 models": (list[Model], items({"x": 1}, 125_000)),
    "250,000 lists": (list[list[int]], items([1], 250_000)),
    "250,000 decimals": (list[Decimal], items(1.5, 250_000)),
    "500,000 decimals": (list[Decimal], items(1, 500_000)),
    "125,000 dataclasses with `__post_init__`": (list[Checked], items({"x": 1}, 125_000)),
    "125,000 dataclasses, sent back": (list[Point], items({"x": 1}, 125_000)),
    "330,000 wrong dataclasses": (list[Point], items({}, 330_000)),
    "330,000 wrong models": (list[Model], items({}, 330_000)),
    "95,000 unknown fields": (list[int], {"value": [], **{f"a{number}": 1 for number in range(95_000)}}),
}


def program():
    service, plain = Service("bench"), FastAPI()

    def register(number, kind, result, answer):
        @service.on(str(number), idempotent=True)
        async def handle(request: Request, value: kind) -> result:
            return answer(value)

        @plain.post(f"/{number}", max_body_size=2**20)
        async def handle_plainly(value: Annotated[kind, Body(embed=True)]) -> result:
            return answer(value)

    for number, (name, (kind, _)) in enumerate(BODIES.items()):
        register(number, kind, *((kind, list) if "sent back" in name else (int, len)))
    web = FastAPI(lifespan=asgi.lifespan(service, listen="127.0.0.1:0", join=["127.0.0.1:1"]))
    web.include_router(asgi.routes(service))
    web.mount("/plain", plain)
    return web


async def measure(web, url, body):
    """Return the status, the most processor time of the process between two ticks, and that of the whole request."""
    ticks = []

    async def tick():
        while True:
            ticks.append(time.process_time())
            await trio.sleep(0.005)

    gc.collect()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(tick)
        await trio.sleep(0.01)
        status = (await web.post(url, body)).status
        await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    return status, max(map(float.__sub__, ticks[1:], ticks)), ticks[-1] - ticks[0]


async def main(rounds, only, has_default_collector):
    print("| body | status | longest stall | whole request | plain FastAPI: stall |\n|---|---|---|---|---|")  # noqa: T201
    async with running_program(program()) as web, trio.open_nursery() as nursery:
        if not has_default_collector:
            nursery.start_soon(collect_less_often)
        for number, (name, (_, fields)) in enumerate(BODIES.items()):
            if only in name:
                body, rows = json.dumps(fields, separators=(",", ":")).encode(), []
                for _ in range(rounds):
                    status, *times = await measure(web, f"/bench/{number}", body)
                    rows.append([*times, (await measure(web, f"/plain/{number}", body))[1]])
                medians = " | ".join(f"{statistics.median(one):.2f} s" for one in zip(*rows, strict=True))
                print(f"| {name} | {status} | {medians} |")  # noqa: T201 - the result
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--only", default="", help="a part of the names of the bodies")
    parser.add_argument("--default-collector", action="store_true", help="as under another web server")
    logging.disable()
    options = parser.parse_args()
    trio.run(main, 1 if options.quick else 3, options.only, options.default_collector)
