"""Keys that the server decides, the limits of a key, and the errors in the OpenAPI document."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

import anyio
import jsonschema
import pytest
from fastapi import Depends, FastAPI, HTTPException, Query
from fastapi import Request as WebRequest

from swimring import Channel, ConfigError, Reminder, Request, Service, asgi
from swimring.recipes import KeyValue
from swimring.testing import SimulatedDatabase
from tests.support.simulation.simulated_nodes import simulated
from tests.support.web.asgi_program import running_program
from tests.support.web.web_shop import offered, program_of, shop, signed_in

pytestmark = [pytest.mark.slow, pytest.mark.loses_data_on_purpose]  # some routes are open on purpose

notes = Service("notes")
pages = notes.own_keys(list[str], replicas=0)


@pages.on_reminder("ring", once=False)
async def ring(request: Request, reminder: Reminder) -> None: ...


@notes.on("add", once=True)
async def add(request: Request, line: str) -> int:
    pages.of(request).state.append(line)
    return len(pages.of(request).state)


@notes.on("add_twice", once=False)
async def add_twice(request: Request, line: str) -> None:
    for _ in range(2):
        pages.of(request).state.append(line)
        await pages.of(request).checkpoint()


@notes.on("remind", once=True)
async def remind(request: Request, count: int) -> None:
    for number in range(count):
        await pages.of(request).remind("ring", after=3600, id=number)


@notes.on("pretend", once=True)
async def pretend(request: Request) -> None:
    raise RuntimeError("a state of 1 bytes; at most 0 are stored")


@notes.on("watch", idempotent=True, snapshots=True)
async def watch(request: Request) -> AsyncIterator[list[str]]:
    async for lines in pages.of(request).changes():
        yield lines or []


@notes.on("talk")
async def talk(channel: Channel[str, str]) -> str:
    return str(channel.request.key)


@asynccontextmanager
async def served(network, *services, **arguments):
    lifespan = asgi.lifespan(*services, cluster="test", network=network.at("a"), host=network.host("a"))
    async with running_program(program_of(lifespan, *services, **arguments)) as web:
        yield web


@simulated
async def test_the_server_decides_the_key_of_calls_streams_and_channels(network):
    async with served(network, notes, given={"key": signed_in}) as web:
        for user in ("ada", "bob"):
            assert (await web.post("/api/notes/add", {"line": f"of {user}"}, x_user=user)).json == 1
            async with web.connect("GET", "/api/notes/watch", x_user=user) as stream:
                assert (await stream.event()).data == [f"of {user}"]
            async with web.connect("WS", "/api/notes/talk", x_user=user) as socket:
                assert await socket.receive() == {"result": user}
        assert (await web.post("/api/notes/add?key=ada", {"line": "of eve"}, x_user="eve")).status == 422
        assert (await web.post("/api/notes/add", {"line": "of eve", "key": "ada"}, x_user="eve")).status == 422
        assert (await web.fetch("GET", "/api/notes/watch?key=ada", x_user="eve")).status == 422
        async with web.connect("WS", "/api/notes/talk?key=ada", x_user="eve") as socket:
            assert (await socket.receive())["problem"]["status"] == 400
        for path in (await web.fetch("GET", "/openapi.json")).json["paths"].values():
            assert "key" not in [one["name"] for operation in path.values() for one in operation["parameters"]]


@simulated
async def test_the_dependency_of_the_key_may_read_the_url_and_has_to_return_a_key(network):
    async def own_folder(key: str) -> str | None:
        return f"ada/{key}" if key else None

    async with served(network, notes, given={"key": own_folder}) as web:
        async with web.connect("WS", "/api/notes/talk?key=diary") as socket:
            assert await socket.receive() == {"result": "ada/diary"}
        with pytest.raises(ConfigError, match="key: not set"):
            await web.post("/api/notes/add?key=", {"line": ""})


@simulated
async def test_several_keys_are_refused_if_the_dependency_of_the_key_takes_one(network):
    async def own_folder(key: str) -> str:
        return f"ada/{key}"

    async with served(network, notes, given={"key": own_folder}) as web:
        refusal = await web.post("/api/notes/add?key=a&key=b", {"line": ""})
        assert refusal.status == 422
        assert "takes one key" in str(refusal.json)
        assert "key: Annotated[list[str], Query()]" in str(refusal.json)
        assert (await web.fetch("GET", "/api/notes/watch?key=a&key=b")).status == 422
        async with web.connect("WS", "/api/notes/talk?key=a&key=b") as socket:  # it has only the key that was checked
            assert await socket.receive() == {"result": "ada/b"}
        assert (await web.post("/api/notes/add?key=b&key=b", {"line": ""})).json == 1


@simulated
async def test_no_key_of_a_stream_passes_a_guard_that_sees_only_the_last_one(network):
    async def may_read(key: str) -> None:
        if key != "public":
            raise HTTPException(403)

    program = FastAPI(lifespan=asgi.lifespan(notes, cluster="test", network=network.at("a"), host=network.host("a")))
    program.include_router(asgi.routes(notes, any_key=True), prefix="/api", dependencies=[Depends(may_read)])
    async with running_program(program) as web:
        assert (await web.fetch("GET", "/api/notes/watch?key=secret&key=public")).status == 422
        async with web.connect("GET", "/api/notes/watch?key=public") as stream:
            assert (await stream.event()).data == []


@simulated
async def test_a_dependency_that_takes_all_keys_does_not_let_them_pass_a_guard_of_one(network):
    async def may_read(key: str) -> None:
        if key != "public":
            raise HTTPException(403)

    async def count_keys(key: Annotated[list[str], Query()]) -> None:
        pass

    program = FastAPI(lifespan=asgi.lifespan(notes, cluster="test", network=network.at("a"), host=network.host("a")))
    program.include_router(
        asgi.routes(notes, any_key=True), prefix="/api", dependencies=[Depends(may_read), Depends(count_keys)]
    )
    async with running_program(program) as web:
        with anyio.fail_after(5):  # a stream that is served never ends
            assert (await web.fetch("GET", "/api/notes/watch?key=secret&key=public")).status == 422
        async with web.connect("GET", "/api/notes/watch?key=public") as stream:
            assert (await stream.event()).data == []


async def room_of(key: Annotated[list[str], Query()]) -> str:
    return "+".join(sorted(key))


async def room_or_lobby(users: Annotated[set[str] | None, Query(alias="key")] = None) -> str:
    return "+".join(sorted(users or ["lobby"]))


@simulated
async def test_a_guard_that_takes_all_keys_lets_no_given_key_drop_some(network):
    async def own_folder(key: str) -> str:
        return f"ada/{key}"

    program = FastAPI(lifespan=asgi.lifespan(notes, cluster="test", network=network.at("a"), host=network.host("a")))
    program.include_router(asgi.routes(notes, given={"key": own_folder}), dependencies=[Depends(room_of)])
    async with running_program(program) as web:
        assert (await web.post("/notes/add?key=a&key=b", {"line": ""})).status == 422
        assert (await web.post("/notes/add?key=b", {"line": ""})).json == 1


@pytest.mark.parametrize("dependency", [room_of, room_or_lobby])
@simulated
async def test_a_dependency_that_takes_several_keys_gets_all(network, dependency):
    async with served(network, notes, given={"key": dependency}) as web:
        async with web.connect("WS", "/api/notes/talk?key=bob&key=ada") as socket:
            assert await socket.receive() == {"result": "ada+bob"}


@simulated
async def test_too_much_for_a_key_is_a_413_that_names_the_limit(network):
    async def refusal(url, content):
        found = (await web.post(f"/api/{url}", content)).json
        return found["status"], found["maybe_executed"], found["detail"].rpartition("at most ")[2]

    long = "x" * 300_000
    too_large = "524288 are stored: keep what grows in records(), or spread it over more keys"
    async with served(network, notes, KeyValue("texts", str, replicas=1)) as web:
        assert await refusal("texts/put?key=k", {"value": 2 * long}) == (413, False, too_large)
        assert (await web.post("/api/notes/add?key=k", {"line": long})).json == 1
        assert await refusal("notes/add?key=k", {"line": long}) == (413, False, too_large)
        assert (await web.post("/api/notes/add?key=k", {"line": "short"})).json == 2
        assert await refusal("notes/add_twice?key=l", {"line": long}) == (413, True, too_large)
        assert await refusal("notes/remind?key=m", {"count": 1001}) == (413, False, "1000")
        assert (await refusal("notes/pretend?key=m", {}))[:2] == (500, True)


@simulated
async def test_each_error_fits_the_entry_of_its_status_in_the_document(network):
    async def guard(request: WebRequest) -> str:
        if status := request.headers.get("x-refuse"):
            raise HTTPException(int(status))
        return "ada"

    async with served(network, shop, given={"user": guard}) as web:
        document = (await web.fetch("GET", "/openapi.json")).json
        entries = document["paths"]["/api/shop/buy"]["post"]["responses"]
        answers = [
            await web.post("/api/shop/buy", {"item": "none"}),
            await web.post("/api/shop/buy", {}),
            await web.post("/api/shop/buy", {"item": "x" * 2**20}),
            await web.post("/api/shop/buy", {"item": "tea"}, content_length=str(2**21)),
            await web.post("/api/shop/buy", {"item": "tea"}, content_type="text/plain"),
            await web.post("/api/shop/buy", {"item": "tea"}, origin="http://other.example"),
            await web.post("/api/shop/buy", {"item": "tea"}, idempotency_key="a"),
            *[await web.post("/api/shop/buy", {"item": "tea"}, x_refuse=status) for status in ("401", "403")],
        ]
    assert [one.status for one in answers] == [409, 422, 413, 413, 415, 403, 400, 401, 403]
    assert str(2**20) in answers[2].json["detail"]
    for answer in answers:
        content = entries[str(answer.status)]["content"]
        for media_type in (answer.headers["content-type"], next(iter(content))):  # generators read only the first
            jsonschema.validate(answer.json, content[media_type]["schema"] | {"components": document["components"]})
    declared = entries["409"]["content"]["application/problem+json"]["schema"]["anyOf"][0]["$ref"].rpartition("/")[2]
    members = document["components"]["schemas"][declared]["properties"]
    assert (members["title"]["const"], members["error"]["required"]) == ("SoldOut", ["item"])


def test_each_route_lists_its_errors_by_status():
    for path in program_of(None, *offered).openapi()["paths"].values():
        for method, operation in path.items():
            assert {"401", "403", "422", *["409", "413", "429"] * (method == "post")} <= operation["responses"].keys()


@simulated
async def test_a_record_that_is_too_large_is_a_413(network):
    diary = Service("diary")
    entries = diary.own_keys(int, durable=True).records("entries", str)

    @diary.on("write", once=True)
    async def write(request: Request, text: str) -> int:
        return entries.of(request).append(text)

    settings = {"cluster": "test", "network": network.at("a"), "host": network.host("a")}
    program = FastAPI(lifespan=asgi.lifespan(diary, storage=SimulatedDatabase(0).connect("a"), **settings))
    program.include_router(asgi.routes(diary, any_key=True))
    async with running_program(program) as web:
        found = (await web.post("/diary/write?key=k", {"text": "x" * 600_000})).json
        assert (found["status"], found["maybe_executed"], "a record of" in found["detail"]) == (413, False, True)
        assert (await web.post("/diary/write?key=k", {"text": "short"})).json == 1
