"""One role as a node, which calls the next one by its contract."""

import json
import logging
import sys

import trio

from swimring import Request, Service, TlsSettings, open_node
from swimring.observe.metrics import Metrics
from swimring.observe.tracing import Tracing

from .orders import (
    AT_A_TIME,
    CALLS,
    CLASSES,
    TIME_LIMIT,
    report_done,
    report_started,
    summed,
    typed_orders,
    unsampled_tracing,
)


def declare(contract, kind):
    @contract.on(kind, idempotent=True)
    async def place(request: Request, order: CLASSES[kind]) -> CLASSES[kind]:
        raise NotImplementedError

    return place


CONTRACTS = [Service(name, contract=True) for name in ("pricing", "orders")]
PLACE = {(contract.name, kind): declare(contract, kind) for contract in CONTRACTS for kind in CLASSES}


def implement(service, kind):
    onward = PLACE.get((CALLS[service.name], kind))

    @service.implements(PLACE[service.name, kind])
    async def place(request: Request, order: CLASSES[kind]) -> CLASSES[kind]:
        summed(order)
        return order if onward is None else summed(await request.node.call(onward, request.key, order))


async def send(node, kind, order, count, answers):
    for _ in range(count):
        answer = summed(await node.within(TIME_LIMIT).call(PLACE["orders", kind], "key", order))
    answers.append(answer)


async def main(_system, role, folder, ports):
    services = [] if role == "shop" else [Service(role)]
    for service in services:
        for kind in CLASSES:
            implement(service, kind)
    orders = {kind: typed_orders(kind) for kind in CLASSES}
    files = {"cert": f"{role}.pem", "key": f"{role}.key", "ca": "ca.pem", "access": "access.toml"}
    async with open_node(
        *services,
        cluster="mesh",
        listen=f"127.0.0.1:{ports[role]}",
        join=[f"127.0.0.1:{ports['pricing']}"],
        tls=TlsSettings(**{setting: f"{folder}/{name}" for setting, name in files.items()}),
        instruments=[Metrics(), Tracing(tracer_provider=unsampled_tracing())],
        # A process that a busy machine keeps waiting must neither count as dead nor refuse calls.
        profile="wan",
        load_control=False,
    ) as node:
        if CALLS[role]:
            await node.wait_ring(CALLS[role], nodes=1)
        report_started()
        while command := await trio.to_thread.run_sync(sys.stdin.readline):
            kind, lines, count = json.loads(command)
            answers = []
            async with trio.open_nursery() as nursery:
                for _ in range(AT_A_TIME):
                    nursery.start_soon(send, node, kind, orders[kind][lines], count, answers)
            assert answers[0] == orders[kind][lines]
            report_done()


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    trio.run(main, *json.loads(sys.argv[1]))
