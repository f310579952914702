"""Chats with images, tool calls and usage counters, on each way that a value takes."""

from importlib import import_module
from pathlib import Path

import pytest
import trio

from swimring import LocalProtocolError, Serializer
from swimring.service import contract_source
from tests.support.databases.fail_over import open_nodes
from tests.support.suite.installed_libraries import needs
from tests.support.system.command_runner import run  # noqa: F401 - a fixture
from tests.support.values.written_contracts import check, imported, routes_on

LIBRARIES = ("anthropic", "langchain_core", "pydantic_ai")
pytestmark = [pytest.mark.release, needs(*LIBRARIES)]


@pytest.fixture(scope="module")
def chats():
    return import_module("tests.support.values.library_histories")


def test_the_stored_sample_opens(chats):
    """Never write this file again: it stands for the data of users."""
    raw = (Path(__file__).parent / "samples" / "chat-0.9.cbor").read_bytes()
    assert Serializer(chats.Chat).load(raw) == chats.CHAT


async def test_a_history_survives_a_kill_and_a_trip_through_http(chats, cluster):
    (one,) = await cluster.start(1, chats.app)
    await one.node.call(chats.put, "a", chats.CHAT)
    one.crash()
    await one.restart()
    assert await one.node.call(chats.get, "a") == chats.CHAT
    async with routes_on(one.node, api=chats.app) as web:
        shown = await web.post("/api/chats/get?key=a")
        answer = await web.post("/api/chats/put?key=b", {"chat": shown.json})
        assert answer.status == 200, answer.body
        assert (await web.post("/api/chats/get?key=b")).json == shown.json
        assert (await web.fetch("GET", "/openapi.json")).status == 200
    assert await one.node.call(chats.get, "b") == chats.CHAT


async def test_a_contract_imports_the_classes_of_a_history(chats, cluster):
    contract = imported(contract_source(chats.app, LIBRARIES))
    assert check(contract, chats) == ([], [])
    (one,) = await cluster.start(1, chats.app)
    await one.node.call(contract.put, "a", contract.Chat(**vars(chats.CHAT)))
    assert vars(await one.node.call(contract.get, "a")) == vars(chats.CHAT)


async def test_a_history_survives_an_export_its_check_and_an_import(chats, run, tmp_path):  # noqa: F811 - the fixture
    async def state(*words):
        status, out, err = await trio.to_thread.run_sync(run, "state", *map(str, words))
        assert status == 0, out + err
        return out

    file = tmp_path / "chats.jsonl"
    async with open_nodes(1, chats.app, storage=tmp_path / "old.sqlite") as (node,):
        await node.call(chats.put, "a", chats.CHAT)
        file.write_text(await state("export", "chats", "--join", node.me.address))
    await state("check", "tests.support.values.library_histories:app", file)
    async with open_nodes(1, chats.app, storage=tmp_path / "new.sqlite") as (node,):
        await state("import", file, "--join", node.me.address)
        assert await node.call(chats.get, "a") == chats.CHAT


def test_each_usual_mistake_names_its_way_out(chats):
    with pytest.raises(LocalProtocolError, match="AnyMessage"):
        Serializer(list[import_module("langchain_core.messages").BaseMessage]).dump(chats.OF_LANGCHAIN)
    serializer = Serializer(chats.Chat)
    with pytest.raises(LocalProtocolError, match=r"anthropic\[0\].content\[0\]: .*block.to_dict"):
        serializer.dump(chats.Chat(anthropic=[{"role": "assistant", "content": [chats.TEXT]}]))
    returned = chats.ai.ModelRequest([chats.ai.ToolReturnPart("look", chats.TOOL_USE)])
    with pytest.raises(LocalProtocolError, match=r"agent\[0\].parts\[0\].content: .*new_messages_json"):
        serializer.dump(chats.Chat([returned]))
