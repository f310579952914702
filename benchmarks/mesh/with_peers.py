"""One role with gRPC, or with FastAPI and aiohttp.

Metrics, traces and the check of the caller are written out here, which costs less than packages for instrumentation.
"""

import asyncio
import json
import socket
import ssl
import sys
from contextlib import contextmanager
from pathlib import Path

import aiohttp
import fastapi
import grpc
import uvicorn
import uvloop
from google.protobuf import descriptor_pb2, message_factory
from opentelemetry.trace import SpanKind
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
from prometheus_client import Histogram

from .orders import (
    AT_A_TIME,
    CALLS,
    CLASSES,
    LINES,
    TIME_LIMIT,
    order_fields,
    report_done,
    report_started,
    summed,
    typed_orders,
    unsampled_tracing,
)

MESSAGES = {
    "Address": "string street, string city, string country",
    "Customer": "string name, string email, Address address",
    "Line": "string sku, string title, int32 quantity, int64 price, double weight, int32 status, "
    "repeated string tags, string note",
    "Order": "bytes id, int64 placed, Customer customer, repeated Line lines, bool express",
}
tracer = unsampled_tracing().get_tracer("mesh")
propagator = TraceContextTextMapPropagator()
call_seconds = Histogram("call_seconds", "")
handler_seconds = Histogram("handler_seconds", "")


@contextmanager
def observed_call(role):
    with call_seconds.time(), tracer.start_as_current_span("place", kind=SpanKind.CLIENT):
        headers = {"caller": role}
        propagator.inject(headers)
        yield headers


async def handle(role, headers, order, call):
    assert CALLS[headers["caller"]] == role
    with handler_seconds.time(), tracer.start_as_current_span("place", propagator.extract(headers), SpanKind.SERVER):
        summed(order)
        return await call(order) if CALLS[role] else order


async def follow_commands(call, orders):
    async def send(order, count):
        for _ in range(count):
            answer = await call(order)
        return answer

    report_started()
    while command := await asyncio.to_thread(sys.stdin.readline):
        _, lines, count = json.loads(command)
        answers = await asyncio.gather(*(send(orders[lines], count) for _ in range(AT_A_TIME)))
        assert answers[0] == orders[lines]
        report_done()


def protobuf_class():
    """Return the class that protoc would make of `MESSAGES`."""
    file = descriptor_pb2.FileDescriptorProto(name="mesh.proto", syntax="proto3")
    for title, fields in MESSAGES.items():
        message = file.message_type.add(name=title)
        for number, field in enumerate(fields.split(", "), 1):
            *repeated, kind, name = field.split()
            typed = {"type_name": f".{kind}"} if kind in MESSAGES else {"type": f"TYPE_{kind.upper()}"}
            message.field.add(
                name=name, number=number, label="LABEL_REPEATED" if repeated else "LABEL_OPTIONAL", **typed
            )
    return message_factory.GetMessages([file])["Order"]


def protobuf_fields(lines):
    """Return an order with cents for decimals, and numbers for times and enums."""
    fields = order_fields(lines)
    for line in fields["lines"]:
        line.update(price=int(line["price"] * 100), status=1 if line["status"] == "open" else 2)
    return fields | {"id": fields["id"].bytes, "placed": int(fields["placed"].timestamp() * 1e6)}


async def with_grpc(role, files, ports):
    message = protobuf_class()
    authority, key, certificate = (file.read_bytes() for file in files)

    async def call(order):
        with observed_call(role) as headers:
            return summed(await stub(order, timeout=TIME_LIMIT, metadata=tuple(headers.items())))

    async def place(order, context):
        return await handle(role, dict(context.invocation_metadata()), order, call)

    if CALLS[role]:
        credentials = grpc.ssl_channel_credentials(authority, key, certificate)
        target = f"ipv4:127.0.0.1:{ports[CALLS[role]]}"
        channel = grpc.aio.secure_channel(target, credentials, [("grpc.enable_http_proxy", 0)])
        stub = channel.unary_unary("/mesh/place", message.SerializeToString, message.FromString)
    if role != "shop":
        methods = {"place": grpc.unary_unary_rpc_method_handler(place, message.FromString, message.SerializeToString)}
        server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("mesh", methods)])
        credentials = grpc.ssl_server_credentials([(key, certificate)], authority, require_client_auth=True)
        server.add_secure_port(f"127.0.0.1:{ports[role]}", credentials)
        await server.start()
    await follow_commands(call, {lines: message(**protobuf_fields(lines)) for lines in LINES.values()})


async def with_fastapi(role, files, ports):
    model = CLASSES["models"]
    authority, key, certificate = map(str, files)
    context = ssl.create_default_context(cafile=authority)
    context.load_cert_chain(certificate, key)
    connector = aiohttp.TCPConnector(ssl=context, keepalive_timeout=3600)
    session = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(TIME_LIMIT))
    url = f"https://127.0.0.1:{ports.get(CALLS[role])}/place"
    web = fastapi.FastAPI()

    async def call(order):
        with observed_call(role) as headers:
            headers["content-type"] = "application/json"
            async with session.post(url, data=order.model_dump_json().encode(), headers=headers) as response:
                return summed(model.model_validate_json(await response.read()))

    @web.post("/place")
    async def place(request: fastapi.Request, order: model) -> model:
        return await handle(role, request.headers, order, call)

    async with asyncio.TaskGroup() as tasks:
        if role != "shop":
            config = uvicorn.Config(
                web, log_level="error", access_log=False, timeout_keep_alive=3600, ssl_keyfile=key,
                ssl_certfile=certificate, ssl_ca_certs=authority, ssl_cert_reqs=ssl.CERT_REQUIRED,
            )  # fmt: skip
            listener = socket.create_server(("127.0.0.1", ports[role]))
            tasks.create_task(uvicorn.Server(config).serve([listener]))
        await follow_commands(call, typed_orders("models"))


if __name__ == "__main__":
    system, role, folder, ports = json.loads(sys.argv[1])
    files = [Path(folder, f"peer.{ending}") for ending in ("ca", "key", "pem")]
    uvloop.run({"gRPC": with_grpc, "FastAPI": with_fastapi}[system](role, files, ports))
