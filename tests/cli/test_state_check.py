"""``swimring state check`` with exports. The suite of all features runs it on the states of a cluster."""

import json
import sys

import pytest

from swimring import ConfigError, Service
from swimring.recipes.workflows.signatures import signature_of
from tests.support.command_runner import run

__all__ = ["run"]

PROGRAM = """
import re
from dataclasses import dataclass
from typing import Annotated

from annotated_types import Ge

from swimring import Reminder, Service, upgrade
from swimring.recipes import Cache, KeyValue, Presence, Sets, SortedSets, Topics, Workflows

@upgrade(2, lambda old: {"cents": old["euros"] * 100}, down=lambda new: {"euros": new["cents"] // 100})
@dataclass
class Wallet:
    cents: Annotated[int, Ge(0)] = 0

@dataclass(frozen=True)
class Card:
    title: str = ""

@upgrade(2, lambda old: {"text": old["text"] * 2})
@dataclass
class Page:
    text: str = ""

    def __post_init__(self):
        assert self.text != "boomboom"

bank = Service("bank")
wallets = bank.own_keys(Wallet, keys=re.compile("^w"), durable=True)
cards = bank.own_keys(list[Card], keys=re.compile("^c"))
pages = bank.own_keys(Page, keys=re.compile("^p"))

@wallets.on_reminder("pay")
async def pay(request, reminder: Reminder[Wallet]): ...

@wallets.on_check
def is_modest(wallet):
    assert wallet.cents < 10**6, "too rich"

wallets.records("history", Wallet)

async def load(key): ...

orders = Workflows("orders")
orders.signal("paid", Wallet)

@orders.workflow("buy")
async def buy(run, wallet: Wallet) -> Wallet: ...

async def draw(step, run_id: str) -> Card:
    raise SystemExit("a check begins no step")

@orders.workflow("deal")
async def deal(run) -> None:
    await run.step(draw, run.id)
    await run.step(draw, "next")

app = [
    bank, orders, KeyValue("kv", Wallet), Cache("cache", Wallet, load=load, fresh_for=1),
    Topics("news", Wallet, keep=1), Presence("room", Wallet), Sets("tags", Card), SortedSets("scores", Card),
]
"""
GOOD, BAD, FINE = {"euros": 2}, {"dollars": 2}, {"cents": 150, "$upgraded": 2}


@pytest.fixture
def check(run, tmp_path, monkeypatch):
    """A function that checks lines of an export, and returns the status, stdout and stderr."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "checked_bank.py").write_text(PROGRAM)

    def check_lines(lines, *options):
        text = "".join(f"{line if isinstance(line, str) else json.dumps(line)}\n" for line in lines)
        (tmp_path / "all.jsonl").write_text(text)
        return run("state", "check", "checked_bank:app", "all.jsonl", *options)

    yield check_lines
    sys.modules.pop("checked_bank", None)


def export(service, *entries):
    return [{"format": "swimring states", "version": 1, "service": service}, *entries, {"exported": len(entries)}]


def problems(check, lines):
    status, out, _ = check(lines, "--json")
    found = json.loads(out)["problems"]
    assert status == bool(found)
    return found


def with_reminder(data, name="pay"):
    return {"key": "w1", "state": GOOD, "reminders": [{"name": name, "id": "7", "due": 1, "data": data}]}


def test_values_that_open_pass_also_if_they_break_a_newer_constraint(check):
    lines = export("bank", with_reminder({"euros": -1}), {"key": "w2", "state": {"euros": -1}})
    assert check(lines) == (0, "checked 2 keys, problems: 0\n", "")


def test_each_problem_is_reported_with_its_place(check):
    entries = [
        ({"key": "w1", "state": BAD}, "bank, key w1: own_keys of bank: the stored state does not fit"),
        ({"key": "w2", "state": FINE}, "key w2: own_keys of bank: cents: found int 150, which down and up do not"),
        ({"key": "w3", "state": {"cents": 1, "$upgraded": 3}}, "allowed is at most 2"),
        ({"key": "w4", "state": {"euros": 10**5}}, "key w4: AssertionError('too rich')"),
        ({"key": "c1", "state": [{"text": "a"}] * 3}, "key c1: Card.title gets its default"),
        ({"key": "c2", "state": [{"text": "a"}]}, "key c2: Card.title gets its default"),
        ({"key": "p1", "state": {"text": "a" * 300_000}}, "key p1: the state grows to 600,"),
        ({"key": "p2", "state": {"text": "boom"}}, "key p2: AssertionError()"),
        ({"key": "x\n", "state": 1}, 'key "x\\n": the program has no own_keys'),
        (with_reminder(BAD), "key w1, reminder pay 7: the stored data of the reminder 'pay'"),
        (with_reminder(FINE), "reminder pay 7: data of the reminder 'pay'"),
        (with_reminder(GOOD, "renew"), "reminder renew 7: the program has no handler"),
        ("{", "no JSON"),
    ]
    status, out, err = check(export("bank", *(entry for entry, _ in entries)))
    assert (status, out) == (1, "checked 12 keys, problems: 13\n")
    for number, (line, (_, text)) in enumerate(zip(err.splitlines(), entries, strict=True), 2):
        assert line.startswith(f"swimring: all.jsonl, line {number}: ")
        assert text in line


def topic_log(value, *, archived):
    if archived:
        rows = {"$cbor": [[1, "t", {"$cbor": value}]]}
        return {"line": [[1, 1]], "whole_after": 1, "archive": [rows]}
    return {"line": [[1, 1]], "numbers": [1], "topics": ["t"], "payloads": [{"$cbor": value}]}


STATES = {
    "kv": lambda value: {"version": 1, "value": value},
    "cache": lambda value: {"loaded": 1, "value": value},
    "news": lambda value: topic_log(value, archived=False),
    "news archive": lambda value: topic_log(value, archived=True),
    "room": lambda value: {"entries": {"1": {"id": "1", "place": "a", "name": "b", "payload": {"$cbor": value}}}},
    "orders argument": lambda value: {"workflow": "buy", "arguments": {"wallet": {"$cbor": value}}},
    "orders result": lambda value: {"workflow": "buy", "status": "done", "result": {"value": {"$cbor": value}}},
    "orders signal": lambda value: {
        "workflow": "buy",
        "arguments": {"wallet": {"$cbor": GOOD}},
        "signals": [{"name": "paid", "value": {"$cbor": value}, "arrived": 1}],
    },
}


@pytest.mark.parametrize("name", STATES)
def test_the_values_of_recipes_are_tried(check, name):
    entries = [{"key": str(number), "state": STATES[name](value)} for number, value in enumerate([GOOD, BAD, FINE])]
    refused, not_restored = problems(check, export(name.split()[0], *entries))
    assert ("key 1:" in refused, "KeyError" in refused) == (True, True)
    assert ("key 2:" in not_restored, "do not restore" in not_restored) == (True, True)


def test_records_are_tried(check):
    header, entry, end = export("bank", {"key": "w1", "state": GOOD, "records": {"count": 3, "last_ids": {}}})
    records = {
        "key": "w1",
        "records": [["history", number, value] for number, value in enumerate([GOOD, BAD, FINE], 1)],
    }
    refused, not_restored = problems(check, [header | {"version": 2}, records, entry, end])
    assert ("record 2 of history" in refused, "KeyError" in refused) == (True, True)
    assert ("record 3 of history" in not_restored, "do not restore" in not_restored) == (True, True)


def test_the_journal_of_a_run_in_progress_is_replayed(check):
    async def draw(step, run_id: str): ...

    def run_with(key, value, *, name="draw", **state):
        identity = f"step {name} {signature_of(draw).digest({'run_id': key})} 1"
        entry = {"id": identity, "kind": "step", "name": name, "number": 1, "outcome": {"value": {"$cbor": value}}}
        entry |= {"asked": None, "tries": 1, "began": 1, "ended": 1}
        state |= {"workflow": "deal", "begun": 1, "finished": 1}
        summary = {"count": 1, "last_ids": {}}
        return {"key": key, "records": [["journal", 1, entry]]}, {"key": key, "state": state, "records": summary}

    header, end = export("orders")
    runs = [
        *run_with("good", {"title": "a"}),
        *run_with("refused", {"title": 1}),
        *run_with("renamed", {"text": "a"}),
        *run_with("changed", {"title": "a"}, name="shuffle"),
        *run_with("over", {"title": 1}, status="cancelled", ended=1),
        {"key": "new", "state": {"workflow": "deal"}},
    ]
    refused, renamed, changed = problems(check, [header | {"version": 2}, *runs, end])
    assert "key refused: the run would be stuck: the stored result of step draw does not fit" in refused
    assert "key renamed: Card.title gets its default" in renamed
    assert "key changed: the run would be stuck: the code does not match the journal" in changed


def test_a_run_that_has_not_ended_needs_its_workflow(check):
    states = {"workflow": "sell"}, {"workflow": "sell", "status": "done", "ended": 1}, {}
    (problem,) = problems(check, export("orders", *({"key": "k", "state": state} for state in states)))
    assert "line 2: orders, key k: the program has no workflow sell" in problem


@pytest.mark.parametrize(("service", "score"), [("tags", None), ("scores", 1.0)])
def test_a_member_of_a_set_has_to_keep_its_bytes(check, service, score):
    members = {"title": "a"}, {}, {"title": 1}
    entries = [{"key": "k", "state": {"members": {"$map": [[{"$cbor": one}, score]]}}} for one in members]
    changed, refused = problems(check, export(service, *entries))
    assert "contains and remove would miss it" in changed
    assert "found int 1" in refused


def test_an_export_has_to_be_whole_and_of_the_services_of_the_program(check):
    header, entry, end = export("bank", {"key": "w1", "state": GOOD})
    for lines, text in [
        ([header, entry], "cut off"),
        ([header, entry, header, entry, end], "cut off"),
        ([header, end], "had 1 keys, and the file has 0"),
        ([header, entry, end, entry], "header of its export is missing"),
        (export("shop", entry, entry), "the program has no service shop"),
    ]:
        (problem,) = problems(check, lines)
        assert text in problem
    status, _, err = check([entry])
    assert (status, "the header of an export is missing" in err) == (2, True)


def test_the_output_is_bounded_and_a_prefix_selects_keys(check):
    lines = export("bank", *({"key": f"w{number}", "state": BAD} for number in range(1_005)))
    _, out, err = check(lines)
    assert (out, len(err.splitlines())) == ("checked 1,005 keys, problems: 1,005\n", 20)
    document = json.loads(check(lines, "--json")[1])
    assert (document["checked"], len(document["problems"]), document["more"]) == (1_005, 1_000, 5)
    assert check(lines, "--prefix", "w999")[1] == "checked 1 key, problems: 1\n"


def test_a_check_is_a_plain_function():
    async def later(state): ...

    with pytest.raises(ConfigError, match="plain `def`"):
        Service("bank").own_keys(int).on_check(later)
