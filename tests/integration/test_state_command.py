"""``swimring state`` against real nodes: export, import, show and delete."""

import gzip
import json
import math
import os
import re
from pathlib import Path

import anyio
import pytest

from swimring.admin.inspection.state_file import MAX_LINE
from swimring.cli.data import state as state_commands
from swimring.client import Mesh
from swimring.errors import Unreachable
from tests.support.system.command_runner import run  # noqa: F401 - a fixture
from tests.support.system.processes import nodes_of

SAMPLE = Path(__file__).parents[1] / "storage/samples/export-1.jsonl"
HEADER, *ENTRIES, END = SAMPLE.read_text().splitlines()


@pytest.fixture(scope="module")
def address():
    target = "tests.support.state.order_service:with_prices"
    with nodes_of(target, {"a": [], "b": []}, cluster=f"state-{os.getpid()}") as nodes:
        yield nodes["a"].address


@pytest.fixture
def state(address, run):  # noqa: F811 - the fixture
    """Runs a command in a cluster that has none of the keys of the sample."""

    def run_command(*arguments):
        return run("state", *map(str, arguments), "--join", address)

    for key in (["plain"], ["zoë"], ["ff00", "--hex"]):
        assert run_command("delete", "orders", *key)[0] == 0
    return run_command


def keys_and_states(lines):
    return sorted(json.dumps([one["key"], one["state"]]) for one in map(json.loads, lines))


def test_an_export_has_what_was_imported(state):
    assert state("import", SAMPLE) == (0, "imported 3 keys, skipped 0 that exist, errors: 0\n", "")
    status, out, err = state("export", "orders")
    header, *entries, end = out.splitlines()
    assert (status, err, header, end) == (0, "exported 3 keys of orders\n", HEADER.replace("1", "2"), END)
    assert keys_and_states(entries) == keys_and_states(ENTRIES)
    (reminder,) = json.loads(state("show", "orders", "ff00", "--hex")[1])["reminders"]
    assert reminder["due"].startswith(("2131-05-04T10:30:00", "2131-05-04T10:29:59.9"))
    assert (reminder["id"], reminder["data"]) == ("7", {"why": "unpaid"})
    assert len(state("export", "orders", "--prefix", "pl")[1].splitlines()) == 3


def test_one_file_moves_several_services_in_the_given_order(state, run, address, tmp_path):  # noqa: F811 - the fixture
    state("import", SAMPLE)
    assert run("call", "prices", "put", "--key", "tea", "value=3", "--join", address)[0] == 0
    status, out, err = state("export", "prices", "orders")
    assert (status, err) == (0, "exported 1 key of prices\nexported 3 keys of orders\n")
    (file := tmp_path / "all").write_text(out)
    state("delete", "prices", "tea")
    assert state("import", file)[1].startswith("imported 1 key, skipped 3")
    assert json.loads(state("show", "prices", "tea")[1])["state"]["value"] == 3
    assert state("export", "orders", "pirces")[:2] == (2, "")


def test_an_export_that_fails_between_two_services_does_not_import_as_complete(state, tmp_path, monkeypatch):
    async def read_or_fail(ask, service, take, *, prefix, read=state_commands.read_service):
        if service == "prices":
            raise Unreachable("its nodes have crashed")
        await read(ask, service, take, prefix=prefix)

    state("import", SAMPLE)
    monkeypatch.setattr(state_commands, "read_service", read_or_fail)
    status, out, _ = state("export", "orders", "prices")
    assert status != 0
    (file := tmp_path / "all").write_text(out)
    status, _, err = state("import", file)
    assert (status, "the export is cut off" in err) == (1, True)


def test_an_import_skips_keys_that_exist_unless_it_replaces_them(state, tmp_path):
    state("import", SAMPLE)
    (changed := tmp_path / "changed").write_text(SAMPLE.read_text().replace("tea", "milk"))
    assert json.loads(state("import", changed, "--json")[1]) == {"imported": 0, "skipped": 3, "errors": 0}
    assert "tea" in state("show", "orders", "plain")[1]
    assert json.loads(state("import", changed, "--json", "--replace")[1])["imported"] == 3
    assert "milk" in state("show", "orders", "plain")[1]
    assert len([json.loads(line) for line in state("export", "orders", "--json")[1].splitlines()]) == 5
    assert json.loads(state("delete", "orders", "plain", "--json")[1]) == {"key": "plain", "deleted": True}
    status, _, err = state("show", "orders", "plain")
    assert (status, "has no state" in err) == (1, True)


@pytest.mark.parametrize(
    "save",
    [
        lambda text: text.replace("\n", "\r\n\r\n").encode("utf-8-sig"),
        lambda text: text.replace("\\u00eb", "ë").encode("utf-16"),
        lambda text: gzip.compress(text.encode()),
        lambda text: (text + text).encode(),
    ],
    ids=["Notepad", "PowerShell", "gzip", "two exports"],
)
def test_an_export_may_be_saved_in_other_ways(state, tmp_path, save):
    (file := tmp_path / "saved").write_bytes(save(SAMPLE.read_text()))
    assert state("import", file)[1].startswith("imported 3 keys")
    assert state("show", "orders", "zoë")[0] == 0


@pytest.mark.parametrize(
    ("lines", "error"),
    [
        ([ENTRIES[0][:30], *ENTRIES[1:], END], "line 2: no JSON"),
        (['{"key": "plain", "state": {"items": 5}}', *ENTRIES[1:], END], "line 2: .*items"),
        (['{"key": "pl\xe4in", "state": {}}', *ENTRIES[1:], END], "line 2: it is not in UTF-8"),
        ([*ENTRIES[1:], END], "line 4: the export had 3 keys, and the file has 2"),
        (ENTRIES[1:], "line 3: the export is cut off"),
    ],
)
def test_a_damaged_file_is_reported_by_line_and_its_other_keys_are_imported(state, tmp_path, lines, error):
    (file := tmp_path / "damaged").write_text("\n".join([HEADER, *lines]), encoding="latin-1")
    status, out, err = state("import", file)
    assert (status, out) == (1, "imported 2 keys, skipped 0 that exist, errors: 1\n")
    assert re.fullmatch(f"swimring: {file}, {error}.*\n", err)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (None, "no such file"),
        ("", "the file is empty"),
        (ENTRIES[0], "header of an export is missing"),
        (HEADER.replace("1", "3"), "format version 3"),
        (HEADER.replace("orders", "links"), "links"),
    ],
)
def test_a_file_that_is_no_export_for_this_cluster_is_refused(state, tmp_path, text, error):
    if text is not None:
        (tmp_path / "file").write_text(text)
    status, out, err = state("import", tmp_path / "file")
    assert (status, out, error in err) == (2, "", True), err


@pytest.mark.parametrize(
    ("line", "error"),
    [
        (json.dumps({"key": "plain", "state": {"items": ["x" * 2**20]}}), "bytes"),
        (json.dumps({"key": "plain", "state": "x" * MAX_LINE}), "more than 16,777,216 characters"),
        (json.dumps({"key": "plain", "state": {}, "reminders": [{"name": "\ud800", "due": 0}]}), "surrogate"),
        (
            json.dumps({"key": "plain", "state": {}, "reminders": [{"name": "a", "id": "\ud800", "due": 0}]}),
            "surrogate",
        ),
        (json.dumps({"key": "\ud800", "state": {}}), "surrogate"),
        ('{"key": "plain", "state": {"items": ["\ud800"]}}', "surrogate"),
    ],
    ids=["above a message", "above a line", "name", "id", "key", "unescaped"],
)
def test_a_line_that_cannot_be_sent_is_reported_and_the_import_goes_on(state, tmp_path, line, error):
    (file := tmp_path / "file").write_bytes(
        "\n".join([HEADER, line, *ENTRIES[1:], END]).encode("utf-16", "surrogatepass")
    )
    status, out, err = state("import", file)
    assert (status, out) == (1, "imported 2 keys, skipped 0 that exist, errors: 1\n")
    assert re.fullmatch(f"swimring: {file}, line 2: .*{error}.*\n", err)


def test_the_keys_behind_a_damaged_header_do_not_go_into_the_service_before_it(state, tmp_path):
    (file := tmp_path / "file").write_text("\n".join([HEADER, '{"exported": 0}', HEADER[:20], *ENTRIES, END]))
    status, out, err = state("import", file)
    assert (status, out) == (1, "imported 0 keys, skipped 0 that exist, errors: 4\n")
    assert "line 4: its service is unknown" in err


@pytest.mark.parametrize(
    ("last_line", "errors"),
    [('{"exported": 0}', 0), ('{"exported": 0}\ufeff', 0), ('{"key": "te', 2)],
    ids=["whole", "byte order mark", "cut off"],
)
def test_an_export_behind_one_without_a_last_line_break_fills_its_own_service(state, tmp_path, last_line, errors):
    first = f"{HEADER.replace('orders', 'prices')}\n{last_line}"
    (file := tmp_path / "joined").write_bytes(first.encode() + SAMPLE.read_bytes())
    assert json.loads(state("import", file, "--json")[1]) == {"imported": 3, "skipped": 0, "errors": errors}
    assert keys_and_states(state("export", "orders")[1].splitlines()[1:-1]) == keys_and_states(ENTRIES)


def test_each_line_of_a_listing_names_one_key_for_show_and_delete(state, tmp_path):
    keys = ["tmp:1\nadmin", "ff00", {"$bytes": "/wA="}, '"\\xff\\x00"', '"ada"', "--json", " a", "zoë"]
    lines = [json.dumps({"key": key, "state": {"items": [str(number)]}}) for number, key in enumerate(keys)]
    (file := tmp_path / "file").write_text("\n".join([HEADER, *lines, json.dumps({"exported": len(keys)})]))
    assert state("import", file)[0] == 0
    listed = state("list", "orders")[1].splitlines()
    assert {r'"tmp:1\nadmin"', "ff00", r'"\xff\x00"', '"ada"', "zoë"} < set(listed)
    assert len(set(json.loads(state("list", "orders", "--json")[1]))) == len(keys)
    shown = [json.loads(state("show", "orders", line)[1]) for line in listed]
    assert keys_and_states(map(json.dumps, shown)) == keys_and_states(lines)
    assert [state("delete", "orders", line)[1] for line in listed] == [f"deleted {line}\n" for line in listed]
    assert state("list", "orders")[1] == ""


def test_the_time_limit_of_a_listing_holds_for_each_page(state, monkeypatch):
    request, pages = Mesh.request, []

    async def request_pages(mesh, message, **options):
        if message["cmd"] != "collect_keys":
            return await request(mesh, message, **options)
        pages.append(anyio.current_effective_deadline())
        return [[b"k%d" % len(pages)] * (len(pages) != 2), None if len(pages) == 3 else b"more"]

    monkeypatch.setattr(Mesh, "request", request_pages)
    assert state("list", "orders")[1] == "k1\nk3\n"
    assert pages[0] < pages[1] < pages[2] < math.inf
