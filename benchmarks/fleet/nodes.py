"""The service of the fleet, and the start of one node. The fork server imports this module once for all nodes."""

import gc
import os

import swimring.cli.app
import swimring.cli.running.run
import swimring.node.lifecycle
from swimring import Request, Service

app = Service("fleet")
tokens = app.own_keys(list[int], replicas=1)


@app.on("add", once=True)
async def add(request: Request, token: int) -> None:
    tokens.of(request).state.append(token)


@app.on("read", idempotent=True)
async def read(request: Request) -> list[int]:
    return tokens.of(request).state


@app.on("delete", once=True)
async def delete(request: Request) -> None:
    await tokens.of(request).delete()


def run_node(options, log):
    gc.freeze()  # or the collector would copy each page that the nodes share
    with log.open("a") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    swimring.cli.main(["run", f"{__name__}:app", *options])
