"""``swimring state`` and the clients with records and indexes, against real nodes on SQLite."""

import json
import os
import re
from pathlib import Path

import anyio
import pytest

from swimring import Record
from swimring.cli.data import state_find
from swimring.client import connect, connect_blocking
from tests.support.state.durable_chats import Chat, served
from tests.support.system.command_runner import run  # noqa: F401 - a fixture
from tests.support.system.processes import nodes_of

SAMPLE = Path(__file__).parents[1] / "storage/samples/export-2.jsonl"
HEADER, EMPTY, MESSAGES, UNDECLARED, KEY, END = SAMPLE.read_text().splitlines()
CLUSTER = f"records-{os.getpid()}"


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    storage = ["--storage", str(tmp_path_factory.mktemp("records") / "chats.sqlite")]
    with nodes_of("tests.support.state.durable_chats:app", {"a": storage, "b": storage}, cluster=CLUSTER) as nodes:
        yield nodes["a"].address


@pytest.fixture
def state(address, run, tmp_path):  # noqa: F811 - the fixture
    """Runs a command in a cluster that has just the keys of the sample. A list stands for a file with these lines."""

    def run_command(*arguments):
        if isinstance(arguments[-1], list):
            (file := tmp_path / "lines").write_text("\n".join(arguments[-1]))
            arguments = (*arguments[:-1], file)
        return run("state", *map(str, arguments), "--join", address)

    assert run_command("import", "--replace", SAMPLE)[0] == 0
    return run_command


def without_answers(export):
    return re.sub(r', "receipts": \{"count": 0, "answers": "[^"]+"\}', "", export).splitlines()


def records_in(export):
    lines = [json.loads(line) for line in export.splitlines()]
    return [record for line in lines if "state" not in line for record in line.get("records", ())]


def test_an_export_has_the_records_that_were_imported_also_those_without_a_declaration(state):
    status, out, _ = state("export", "chats")
    assert (status, records_in(out)) == (0, records_in(SAMPLE.read_text()))
    assert [line for line in without_answers(out) if '"records": [' not in line] == [HEADER, EMPTY, KEY, END]


def test_an_export_without_records_has_version_2_too(state):
    header, *lines = without_answers(state("export", "chats", "--prefix", "e")[1])
    assert (json.loads(header)["version"], lines) == (2, [EMPTY, '{"exported": 1}'])


def test_show_has_the_last_records_and_no_reminder(state):
    shown = json.loads(state("show", "chats", "k")[1])
    assert shown.keys() == {"key", "state", "records"}
    assert shown["records"]["messages"]["last_id"] == 4
    assert shown["records"]["messages"]["last"][-1] == {"id": "draft", "value": "unsent"}


def test_a_key_with_many_and_large_records_moves_whole(state):
    records = [["messages", number, "x" * (400_000 if number % 800 == 0 else 1)] for number in range(1, 3_001)]
    key = {"key": "big", "state": {}, "records": {"count": 3_000, "last_ids": {"messages": 3_000}}}
    lines = [HEADER, json.dumps({"key": "big", "records": records}), json.dumps(key), '{"exported": 1}']
    assert state("import", lines)[:2] == (0, "imported 1 key, skipped 0 that exist, errors: 0\n")
    assert "skipped 1" in state("import", lines)[1]
    assert records_in(state("export", "chats", "--prefix", "big")[1]) == records
    assert state("delete", "chats", "big")[0] == 0


MARK = {"name": "swimring.records", "due": 0, "parked": True, "data": [{"$bytes": "AQ=="}, {}, 0, {"$bytes": ""}, 0]}
NEW_KEY = KEY.replace("ada", "eve")
DAMAGES = {
    "and the file has 1 for it": [MESSAGES[:-9], UNDECLARED, NEW_KEY],
    "and the file has 0 for it": [NEW_KEY],
    "had 0 records": [MESSAGES, '{"key": "k", "state": {}}'],
    "3 different ones were stored": [MESSAGES.replace("3,", "1,"), UNDECLARED, NEW_KEY],
    "with at least 9": [MESSAGES.replace("3,", "9,"), UNDECLARED, NEW_KEY],
    "record 3: records messages of chats": [MESSAGES.replace('"there"', "5"), UNDECLARED, NEW_KEY],
    "the stored state does not fit": [MESSAGES, UNDECLARED, KEY.replace('"ada"', "5")],
    "the line of the key is missing": [MESSAGES, UNDECLARED],
    "without its records": [json.dumps({"key": "k", "state": {}, "reminders": [MARK]})],
}


@pytest.mark.parametrize("reason", DAMAGES)
def test_a_damaged_key_stays_out_whole_and_the_one_that_it_would_replace_stays_whole(state, reason):
    before = state("export", "chats", "--prefix", "k")[1]
    status, out, err = state("import", "--replace", [HEADER, *DAMAGES[reason], EMPTY, END])
    assert (status, out.startswith("imported 1 key")) == (1, True)
    assert reason in err
    assert state("export", "chats", "--prefix", "k")[1] == before


def test_a_key_without_records_replaces_those_of_the_key_that_exists(state):
    assert state("import", "--replace", [HEADER, '{"key": "k", "state": {}}', '{"exported": 1}'])[0] == 0
    assert "records" not in json.loads(state("show", "chats", "k")[1])


def test_check_tries_the_records_with_their_class(run, tmp_path):  # noqa: F811 - the fixture
    _, out, err = run("state", "check", "tests.support.state.durable_chats:app", str(SAMPLE))
    assert (out, "does not declare its records undeclared" in err) == ("checked 2 keys, problems: 1\n", True)
    (file := tmp_path / "file").write_text(SAMPLE.read_text().replace('"there"', "5"))
    status, _, err = run("state", "check", "tests.support.state.durable_chats:app", str(file))
    assert (status, "key k, record 3 of messages" in err) == (1, True)


def test_find_prints_the_keys_with_their_states(state):
    def keys(*arguments):
        status, out, err = state("find", "chats", *arguments)
        assert status == 0, err
        return [json.loads(line)["key"] for line in out.splitlines()]

    assert state("find", "chats", "user=bob") == (0, f"{EMPTY}\n", "")
    assert keys("--order", "-user") == ["empty", "k"]
    assert keys("is_long=true", "--order", "count", "--start", "4", "--stop", "10") == ["k"]
    assert keys("user=5") == []
    _, out, err = state("find", "chats", "--order", "user", "--limit", "1", "--json")
    assert ([one["key"] for one in json.loads(out)], "raise --limit" in err) == (["k"], True)


@pytest.mark.parametrize(
    ("argument", "reason"),
    [("count=1", "needs an index"), ("is_long=yes", "of the type bool"), ("user", "FIELD=VALUE")],
)
def test_a_wrong_search_ends_with_status_2(state, argument, reason):
    status, _, err = state("find", "chats", argument)
    assert (status, reason in err, err.count("found")) == (2, True, 1)


def test_find_names_a_damaged_row_and_prints_the_others(state, monkeypatch):
    read_range = state_find.read_range

    async def with_damaged_row(*arguments, **options):
        states, after = await read_range(*arguments, **options)
        return {b"broken": b"", **states}, after

    monkeypatch.setattr(state_find, "read_range", with_damaged_row)
    status, out, err = state("find", "chats", "user=bob")
    assert (status, out, "key broken is left out" in err) == (1, f"{EMPTY}\n", True)


def test_a_search_without_an_answer_in_time_ends_with_status_1(state, monkeypatch):
    client = state_find.StateClient
    monkeypatch.setattr(state_find, "StateClient", lambda mesh, within: client(mesh, within=0))  # not for joining
    status, out, err = state("find", "chats", "user=ada")
    assert (status, out, "no answer within" in err) == (1, "", True)


@pytest.mark.parametrize("backend", ["asyncio", "trio", "blocking"])
def test_each_client_finds_keys_and_goes_on_behind_the_last_id_of_an_import(state, address, backend):
    async def use():
        async with connect(address) as mesh:
            return await mesh.find(served.keys, {"user": "ada"}), await mesh.call(served.say, "k", "new")

    if backend == "blocking":
        with connect_blocking(address) as mesh:
            found, number = mesh.find(served.keys, {"user": "ada"}), mesh.call(served.say, "k", "new")
            assert mesh.call(served.read, "k")[1][2] == Record(5, "new")
            assert mesh.count(served.keys, order="user", start="b") == 1
    else:
        found, number = anyio.run(use, backend=backend)
    assert (found.states, found.after, number) == ({"k": Chat("ada", 4)}, None, 5)
