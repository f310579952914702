"""Time reads of many keys and records, and large bodies, beside the last release: ``python -m benchmarks.bulk_costs``.

Each version runs in a process of its own, with a node that serves, a node and two clients that call it, and a web
program. Durable keys are in PostgreSQL, whose processor time counts too. The two processes take turns as in
`ordinary_costs`, and the least time of all rounds counts. It needs Linux.
"""

# ruff: noqa: T201 - a program that prints, and measures time
import argparse
import gc
import itertools
import logging
import os
import resource
import subprocess
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import trio
from fastapi import FastAPI
from pydantic import TypeAdapter

from benchmarks.keyed_calls.rounds import processor_seconds
from benchmarks.mesh.orders import CLASSES, order_fields
from benchmarks.ordinary_costs import ROUNDS, measure
from benchmarks.rpc.installation import LAST_RELEASE, ROOT, last_release_in
from swimring import Record, Request, Service, asgi, open_node
from swimring.client import connect, connect_blocking
from swimring.recipes import KeyValue, Presence
from tests.support.databases.postgres_server import run_postgres
from tests.support.web.asgi_program import running_program

ROUND = 0.03
"""Seconds of processor time for which a process repeats an operation in one round."""
HELP = "members --help"
SETTINGS = {"listen": "127.0.0.1:0", "cluster": f"bulk-{os.getpid()}", "profile": "wan", "load_control": False}


@dataclass
class Post:
    author: str = ""
    text: str = ""


blog, orders, door = Service("blog"), Service("orders"), Service("door")
posts = blog.own_keys(Post, durable=True, find_by=["author"])
comments = posts.records("comments", Post)
room = Presence("room", str)
STORES = {
    "memory": KeyValue("memory", bytes, replicas=0),
    "durable": KeyValue("durable", bytes, durable=True),
    "models": KeyValue("models", CLASSES["models"], replicas=0),
}
SERVICES = blog, orders, room, *STORES.values()


@blog.on("write", once=True)
async def write(request: Request, post: Post, copies: int) -> None:
    posts.of(request).state = post
    for _ in range(copies):
        comments.of(request).append(post)


@blog.on("newest", idempotent=True, shared=True)
async def newest(request: Request, limit: int) -> list[Record[Post]]:
    return await comments.of(request).page(limit=limit, reverse=True)


def echo_in(service, kind):
    async def echo(request: Request, order: CLASSES[kind]) -> CLASSES[kind]:
        return order

    return service.on(kind, idempotent=True)(echo)


ECHOES = {kind: echo_in(orders, kind) for kind in CLASSES}
web = FastAPI(lifespan=asgi.lifespan(door, cluster="door", listen="127.0.0.1:0", profile="wan"))
web.include_router(asgi.routes(*(echo_in(door, kind) for kind in CLASSES)))


@dataclass
class Callers:
    node: object
    client: object
    blocking: object
    web: object
    blocks: AsyncExitStack

    def run(self, name, function, *args):
        """Return the awaitable of ``function(caller, *args)`` with the caller ``name``."""
        if name == "blocking":
            return trio.to_thread.run_sync(self.blocking.run, function, *args)
        return function(getattr(self, name), *args)


# ----------------------------------------------------------------------------------------------------- the operations
# Each prepares its data, and returns what is to be timed, with the length that its result must have.


def many_keys(store="memory", *, value=bytes(100), caller="node"):
    async def prepare(callers, size):
        values = dict.fromkeys((f"{next(_numbers)}" for _ in range(size)), value)
        await STORES[store].put_many(callers.node, values)
        return lambda: callers.run(caller, STORES[store].get_many, values), size

    return prepare


async def closed_keys(callers, size):
    """Each run reads other keys, which a node has stored that is gone."""
    keys = [f"{next(_numbers)}" for _ in range(size * (ROUNDS + 1))]
    async with open_node(store := STORES["durable"], **SETTINGS, join=[], storage=os.environ["BULK_STORAGE"]) as writer:
        await store.put_many(writer, dict.fromkeys(keys, bytes(100)))
    unread = itertools.batched(keys, size, strict=True)
    return lambda: store.get_many(callers.node, next(unread)), size


def page(*, text="A comment of ordinary length on a post.", caller="node"):
    async def prepare(callers, size):
        key = f"{next(_numbers)}"
        for _ in range(20):
            await callers.node.call(write, key, Post("ada", text), size // 10)
        return lambda: callers.run(caller, lambda mesh: mesh.call(newest, key, size)), size

    return prepare


async def search(callers, size):
    for number in range(5 * size):
        await callers.node.call(write, f"{next(_numbers)}", Post(f"{size} {number % 5}"), 0)

    async def find():
        return (await callers.node.find(posts, {"author": f"{size} 0"}, limit=2 * size)).states

    return find, size


async def people(callers, size):
    for number in range(size):
        await callers.blocks.enter_async_context(room.join(callers.node, f"{size}", f"guest {number}", "A guest"))
    return lambda: room.people(callers.node, f"{size}"), size


def order(kind="dataclasses", *, caller="node"):
    async def prepare(callers, size):
        adapter = TypeAdapter(CLASSES[kind])
        sent = adapter.validate_python(order_fields(size))
        body = b'{"order":%b}' % adapter.dump_json(sent)

        async def call():
            return (await callers.run(caller, lambda mesh: mesh.call(ECHOES[kind], "k", sent))).lines

        async def post():
            response = await callers.web.post(f"/door/{kind}?key=k", body, content_length=str(len(body)))
            return range(response.body.count(b'"sku"'))

        return post if caller == "web" else call, size

    return prepare


_numbers = itertools.count()
SMALL_MODEL = TypeAdapter(CLASSES["models"]).validate_python(order_fields(2))
OPERATIONS = {
    "get_many": (many_keys(), [1000, 10_000]),
    "get_many, durable": (many_keys("durable"), [1000]),
    "get_many of closed keys": (closed_keys, [10, 200]),
    "get_many of 20 kB each": (many_keys(value=bytes(20_000)), [200]),
    "get_many of models": (many_keys("models", value=SMALL_MODEL), [200]),
    "get_many by a client": (many_keys(caller="client"), [1000]),
    "get_many by a blocking client": (many_keys(caller="blocking"), [1000]),
    "page": (page(), [10, 100, 1000]),
    "page of 10 kB each": (page(text=os.urandom(5000).hex()), [50]),
    "page by a blocking client": (page(caller="blocking"), [100]),
    "find": (search, [10, 100]),
    "people": (people, [10, 100]),
    "order": (order(), [380, 3800]),
    "order of models": (order("models"), [380]),
    "order by a client": (order(caller="client"), [380]),
    "order by a blocking client": (order(caller="blocking"), [380]),
    "order by HTTP": (order(caller="web"), [380, 3800]),
    "order of models by HTTP": (order("models", caller="web"), [380]),
}
"""The sizes count keys, records, people or lines. An order of 380 lines has 50 kB."""


def seconds_of_children(server):
    """Return the time of each process apart, since the sum would fall when one of them ends."""
    children = Path(f"/proc/{server}/task/{server}/children").read_text().split()
    return {child: seconds for child in children if (seconds := processor_seconds(child))}


async def seconds_each(operation, length, server, *, repeats):
    """Return the processor time of this process and the database for one operation, as the mean of a round."""
    before, began = seconds_of_children(server), time.process_time()
    for runs in itertools.count(1):
        assert len(await operation()) == length
        if (own := time.process_time() - began) > ROUND or not repeats:
            of_server = sum(seconds - before.get(child, 0) for child, seconds in seconds_of_children(server).items())
            return (own + of_server) / runs
    raise AssertionError


async def serve():
    """Answer each line of the input, a size and an operation, with the seconds of one round."""
    logging.disable()
    gc.set_threshold(50_000)  # as `swimring run` does
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        owner = await enter(open_node(*SERVICES, storage=os.environ["BULK_STORAGE"], expect=1, **SETTINGS))
        node = await enter(open_node(join=[address := str(owner.me.address)], **SETTINGS))
        for service in SERVICES:
            await node.wait_ring(service, nodes=1)
        blocking = await trio.to_thread.run_sync(stack.enter_context, connect_blocking(address))
        callers = Callers(node, await enter(connect(address)), blocking, await enter(running_program(web)), stack)
        prepared = {}
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            size, name = line.strip().split(" ", 1)
            if line not in prepared:
                prepared[line] = await OPERATIONS[name][0](callers, int(size))
                await prepared[line][0]()
                gc.collect()
                gc.freeze()
            server = int(os.environ["BULK_SERVER"])
            print(await seconds_each(*prepared[line], server, repeats="closed" not in name), flush=True)
        os._exit(0)  # an orderly end would hand over thousands of keys


def seconds_of_help(source):
    def used():
        return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    command, began = [sys.executable, "-P", "-m", "swimring", *HELP.split()], used()
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(source)}, capture_output=True, check=True)
    return used() - began


def main():
    parser = argparse.ArgumentParser(prog="nox -s bench -- bulk_costs", description=__doc__)
    parser.add_argument("words", nargs="*", help="only the operations whose names contain one of these")
    parser.add_argument("--beside", default=LAST_RELEASE, help="the commit to compare with (%(default)s)")
    asked = parser.parse_args()
    names = [name for name in (*OPERATIONS, HELP) if any(word in name for word in asked.words or [""])]
    cells = [(name, size) for name in names if name != HELP for size in OPERATIONS[name][1]]
    with tempfile.TemporaryDirectory() as folder, run_postgres(syncs=False) as server:
        before = last_release_in(folder, asked.beside)
        os.environ["BULK_STORAGE"] = server.url()
        os.environ["BULK_SERVER"] = Path(server.folder, "data", "postmaster.pid").read_text().split()[0]
        found = measure(cells, before, ROOT, script=__file__) if cells else {}
        if HELP in names:
            rounds = [(seconds_of_help(before), seconds_of_help(ROOT)) for _ in range(ROUNDS)]
            found[HELP, 1] = tuple(map(min, zip(*rounds, strict=True)))
    print("| ms | size | before | today | ratio |\n|---|---:|---:|---:|---:|")
    for (name, size), (old, new) in found.items():
        print(f"| {name} | {size:,} | {old * 1e3:.2f} | {new * 1e3:.2f} | {new / old:.2f} |")


if __name__ == "__main__":
    trio.run(serve) if sys.argv[1:2] == ["--serve"] else main()
