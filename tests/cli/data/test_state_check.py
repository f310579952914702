"""``swimring state check`` with exports. tests/integration/test_state_check.py runs it on a cluster."""

import base64
import json
import sys

import pytest

from swimring import ConfigError, Service
from swimring.codec import encode
from swimring.mux import encode_failure
from swimring.recipes.workflows.operations.signatures import signature_of
from swimring.state import LINK, STORED_ERROR
from tests.support.system.command_runner import run

__all__ = ["run"]

pytestmark = pytest.mark.slow

PROGRAM = """
import re
from dataclasses import dataclass, field
from typing import Annotated
from uuid import UUID, uuid4

from annotated_types import Ge
from pydantic import BaseModel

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

@dataclass
class TooPoor(Exception):
    wallet: Wallet

bank = Service("bank", errors=[TooPoor])
wallets = bank.own_keys(Wallet, keys=re.compile("^w"), durable=True)
cards = bank.own_keys(list[Card], keys=re.compile("^c"), replicas=0)
pages = bank.own_keys(Page, keys=re.compile("^p"), replicas=0)

@dataclass
class Ticket:
    id: UUID = field(default_factory=uuid4)

tickets = bank.own_keys(Ticket, keys=re.compile("^t"), replicas=0)

class User(BaseModel):
    name: str

class Admin(User):
    level: int
    phone: str = ""

class Team(BaseModel):
    leader: User | Admin

teams = bank.own_keys(Team, keys=re.compile("^g"), replicas=0)

@wallets.on_reminder("pay", once=False)
async def pay(request, reminder: Reminder[Wallet]): ...

@wallets.on_check
def is_modest(wallet):
    assert wallet.cents < 10**6, "too rich"

wallets.records("history", Wallet)

@bank.on("empty", once=True)
async def empty(request) -> Wallet: ...

@bank.on("pick", once=True)
async def pick(request) -> list[Card]: ...

@bank.on("count", idempotent=True)
async def count(request) -> int: ...

async def load(key): ...

orders = Workflows("orders", errors=[TooPoor])
orders.started_by(wallets)
orders.signal("paid", Wallet)

@orders.workflow("buy")
async def buy(run, wallet: Wallet) -> Wallet: ...

async def draw(step, run_id: str) -> Card:
    raise SystemExit("a check begins no step")

@orders.workflow("deal")
async def deal(run) -> None:
    await run.step(draw, run.id)
    await run.step(draw, "next")

@bank.on("debit", once=True)
async def debit(request, wallet: Wallet) -> None: ...

@orders.workflow("spend")
async def spend(run, wallet: Wallet) -> None:
    await run.call(debit, "w1", wallet)

app = [
    bank, orders, KeyValue("kv", Wallet, replicas=1), Cache("cache", Wallet, load=load, fresh_for=1),
    Topics("news", Wallet, keep=1), Presence("room", Wallet),
    Sets("tags", Card, replicas=1), SortedSets("scores", Card, replicas=1),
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


def with_records(service, *lines):
    header, end = export(service)
    return [header | {"version": 2}, *lines, end]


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


def test_a_member_of_a_union_that_would_open_as_another_class_is_a_problem(check):
    leaders = {"g1": {"name": "bob"}, "g2": {"name": "ada", "level": 1}}
    [problem] = problems(check, export("bank", *({"key": key, "state": {"leader": leaders[key]}} for key in leaders)))
    assert "key g2: User.level suggests that a value was written as Admin" in problem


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
    "orders argument after the end": lambda value: {
        "workflow": "buy",
        "status": "done",
        "arguments": {"wallet": {"$cbor": value}},
    },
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


def test_records_that_the_program_does_not_declare_are_reported_once_for_their_key(check):
    records = {"key": "w1", "records": [["past", 1, GOOD], ["past", 2, GOOD], ["history", 1, GOOD]]}
    lines = with_records("bank", records, {"key": "w1", "state": GOOD}, {"key": "w2", "state": GOOD})
    (problem,) = problems(check, lines)
    assert "key w1: the program does not declare its records past" in problem


def stored_error(declared):
    return STORED_ERROR + encode_failure(Exception(), executed=True, declare=lambda _error: declared)


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (encode(GOOD), None),
        (encode([{"title": "a"}]), None),
        (stored_error(("TooPoor", encode({"wallet": GOOD}))), None),
        (stored_error(None), None),
        (encode(BAD), "KeyError"),
        (encode(7), "fits no handler with once=True"),
        (encode([{"title": 1}]), "title: found int 1"),
        (stored_error(("TooPoor", encode({"wallet": BAD}))), "cannot create the stored error TooPoor"),
        (stored_error(("TooRich", encode({}))), "cannot create the stored error TooRich"),
    ],
    ids=lambda one: "" if isinstance(one, bytes) else one,
)
def test_a_receipt_has_to_fit_a_handler_that_takes_effect_once(check, answer, text):
    receipts = {"key": "w1", "receipts": [["00" * 16, base64.b64encode(answer).decode(), 1]]}
    found = problems(check, with_records("bank", receipts, {"key": "w1", "state": GOOD}))
    assert [("key w1, receipt: " in one, text in one) for one in found] == [(True, True)] * (text is not None)


@pytest.mark.parametrize(
    ("workflow", "arguments", "text"),
    [
        ("buy", {"wallet": GOOD}, None),
        ("buy", {"wallet": BAD}, "KeyError"),
        ("buy", {"wallet": FINE}, "do not restore"),
        ("buy", {"wallet": {"euros": -1}}, "found int -100"),  # the start is a call, which enforces the constraint
        ("buy", {"purse": GOOD}, "there is no parameter purse"),
        ("buy", {}, "wallet"),
        ("sell", {}, "the program has no workflow sell"),
    ],
)
def test_the_arguments_of_a_run_that_has_not_started_are_tried(check, workflow, arguments, text):
    arguments = {name: {"$cbor": value} for name, value in arguments.items()}
    entry = with_reminder({"workflow": workflow, "run_id": "r", "arguments": arguments}, "start orders")
    found = problems(check, export("bank", entry))
    assert [("reminder start orders 7: " in one, text in one) for one in found] == [(True, True)] * (text is not None)


async def draw(step, run_id: str): ...


def id_of_draw(key, name="draw"):
    return f"step {name} {signature_of(draw).digest({'run_id': key})} 1"


def run_with(key, value, *, name="draw", error="", **state):
    """Return the lines of a run of `deal`, whose first step has this outcome."""
    entry = {"id": id_of_draw(key, name), "kind": "step", "name": name, "number": 1, "asked": None}
    entry |= {"outcome": {"value": {"$cbor": value}, "error": error}, "tries": 1, "began": 1, "ended": 1}
    state |= {"workflow": "deal", "begun": 1, "finished": 1}
    return {"key": key, "records": [["journal", 1, entry]]}, {"key": key, "state": state}


def test_the_journal_of_a_run_in_progress_is_replayed(check):
    runs = [
        *run_with("good", {"title": "a"}),
        *run_with("refused", {"title": 1}),
        *run_with("renamed", {"text": "a"}),
        *run_with("changed", {"title": "a"}, name="shuffle"),
        *run_with("over", {"title": 1}, status="cancelled", ended=1),
        {"key": "new", "state": {"workflow": "deal"}},
    ]
    refused, renamed, changed = problems(check, with_records("orders", *runs))
    assert "key refused: the run would be stuck: the stored result of step draw does not fit" in refused
    assert "key renamed: Card.title gets its default" in renamed
    assert "key changed: the run would be stuck: the code does not match the journal" in changed


def test_the_journal_of_a_failed_run_is_replayed_if_a_retry_can_continue_it(check):
    runs = [
        *run_with("good", {"title": "a"}, status="failed", ended=1),
        *run_with("refused", {"title": 1}, status="failed", ended=1),
        *run_with("compensated", {"title": 1}, status="failed", ended=1, has_compensated=True),
    ]
    (problem,) = problems(check, with_records("orders", *runs))
    assert "key refused: a retry of the failed run would be stuck: the stored result of step draw" in problem


def test_the_errors_of_steps_and_of_runs_are_tried(check):
    def failed_with(key, wallet):
        result = {"error": "TooPoor", "value": {"$cbor": {"wallet": wallet}}}
        return {"key": key, "state": {"workflow": "deal", "status": "failed", "ended": 1, "result": result}}

    runs = [*run_with("a", {"wallet": GOOD}, error="TooPoor"), *run_with("b", {"wallet": BAD}, error="TooPoor")]
    runs += failed_with("c", GOOD), failed_with("d", BAD), failed_with("e", FINE)
    of_step, refused, not_restored = problems(check, with_records("orders", *runs))
    assert "key b: the run would be stuck: step draw has raised TooPoor, which this program cannot create" in of_step
    assert "key d: the run has ended with TooPoor, which this program cannot" in refused
    assert "key e: the run has ended with TooPoor, which this program cannot" in not_restored


def test_the_start_in_a_deleted_key_is_tried(check):
    starts = with_reminder({"workflow": "sell", "run_id": "r", "arguments": {}}, "start orders")["reminders"]
    (problem,) = problems(check, export("bank", {"key": "w1", "starts": starts}))
    assert "key w1, reminder start orders 7: the program has no workflow sell" in problem


def test_the_decision_of_an_operator_is_tried(check):
    def resolved_as(key, value):
        pending = {"kind": "step", "name": "draw", "number": 1, "began": 1, "decision": {"value": {"$cbor": value}}}
        return {"key": key, "state": {"workflow": "deal", "begun": 1, "pending": {id_of_draw(key): pending}}}

    (problem,) = problems(check, export("orders", resolved_as("a", {"title": "a"}), resolved_as("b", {"title": 1})))
    assert "key b: the run would be stuck: step draw was not resolved" in problem


def test_a_run_cannot_call_with_a_stored_value_that_breaks_a_newer_constraint(check):
    states = ({"workflow": "spend", "arguments": {"wallet": {"$cbor": {"euros": euros}}}} for euros in (1, -1))
    (problem,) = problems(check, export("orders", *({"key": "k", "state": state} for state in states)))
    assert "line 3: orders, key k: the run would be stuck: bank:debit: wallet.cents: found int -100" in problem


@pytest.mark.parametrize(
    ("state", "text"),
    [
        ({"workflow": "sell"}, "the program has no workflow sell"),
        ({"workflow": "deal", "version": 2}, "the program lacks version 2 of the workflow deal"),
        (
            {"workflow": "deal", "signals": [{"name": "sent", "value": {"$cbor": 1}, "arrived": 1}]},
            "the signal sent waits, and the program has no such signal",
        ),
    ],
)
def test_a_run_that_has_not_ended_needs_its_workflow_its_version_and_its_signals(check, state, text):
    states = state, state | {"status": "done", "ended": 1}, {}
    (problem,) = problems(check, export("orders", *({"key": "k", "state": state} for state in states)))
    assert f"line 2: orders, key k: {text}" in problem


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
        Service("bank").own_keys(int, replicas=0).on_check(later)


def test_the_link_of_a_call_is_no_result_that_has_to_fit(check):
    receipt = [bytes(16).hex(), base64.b64encode(LINK + bytes(8)).decode(), 4_000_000_000]
    assert problems(check, with_records("bank", {"key": "w1", "receipts": [receipt]})) == []


def test_reminders_and_steps_between_attempts_are_listed_and_are_no_problem(check):
    reminder = {"name": "pay", "due": "2131-05-04T10:30:00+00:00", "data": GOOD}
    keys = [{"key": f"w{tries}", "state": GOOD, "reminders": [reminder | {"attempt": tries}]} for tries in (0, 2)]
    step = {"kind": "step", "name": "draw", "number": 1, "began": 0.0}
    runs = [
        {"key": f"r{tries}", "state": {"pending": {"id": step | {"tries": tries}}, "status": "done"}}
        for tries in (0, 1)
    ]
    lines = [*export("bank", *keys), *export("orders", *runs)]
    status, out, _ = check(lines, "--json")
    places = [place.partition(": ")[2] for place in json.loads(out)["between_attempts"]]
    assert (status, places) == (0, ["bank, key w2, reminder pay", "orders, key r1, step draw"])
    status, _, err = check(lines)
    assert (status, err.count("between attempts: all.jsonl"), "let them end first" in err) == (0, 2, True)


def test_a_field_that_would_be_drawn_is_a_problem(check):
    [problem] = problems(check, export("bank", {"key": "t1", "state": {}}))
    assert "bank, key t1: Ticket.id is not in a stored value, and its factory gives another value" in problem


@pytest.mark.parametrize(
    ("up", "keeps_indexes", "status", "said"),
    [
        ("old | {'note': 'new'}", True, 0, ""),
        (
            "old | {'status': 'new'}",
            True,
            1,
            "key i2: version 2 of Invoice declares keeps_indexes, but its change of status",
        ),
        ("old | {'status': 'new'}", False, 0, "invoices: if this deploy adds version 2 of Invoice, searches wait"),
    ],
)
def test_the_effect_of_an_upgrade_on_indexes_is_checked(check, tmp_path, up, keeps_indexes, status, said):
    program = f"""
@upgrade(2, lambda old: {up}, keeps_indexes={keeps_indexes})
@dataclass
class Invoice:
    status: str = ""
    note: str = ""

app = Service("invoices")
app.own_keys(Invoice, durable=True, find_by=["status"])
"""
    (tmp_path / "checked_bank.py").write_text(PROGRAM + program)
    found, _, err = check(
        export("invoices", *({"key": key, "state": {"status": "old", "note": ""}} for key in ("i1", "i2")))
    )
    assert (found, err.count(said) if said else len(err)) == (status, bool(said))


@pytest.mark.parametrize(
    ("declaration", "stored"),
    [
        ("@dataclass\nclass Item:", "Item"),
        ("@dataclass\nclass Item:", "list[Item]"),
        ("class Item(BaseModel):", "Item"),
        ("class Item(BaseModel, extra='allow'):", "Item"),
    ],
)
@pytest.mark.parametrize(("others", "lost"), [("", ["left"]), (", **old", [])])
def test_a_stored_field_that_an_upgrade_leaves_out_is_a_warning(check, tmp_path, declaration, stored, others, lost):
    program = f"""
from pydantic import BaseModel

@upgrade(2, lambda old: dict(name=old.pop("title"){others}))
{declaration}
    name: str
    left: int = 0
    sold: int = 0

app = Service("stock")
app.own_keys({stored}, auto_create=False, replicas=0)
"""
    (tmp_path / "checked_bank.py").write_text(PROGRAM + program)
    item = {"title": "tea", "left": 43}
    lines = export("stock", *({"key": key, "state": item if stored == "Item" else [item]} for key in ("i1", "i2")))
    warnings = [
        f"warning: an upgrade of Item does not return the field {name}, so its stored values are lost" for name in lost
    ]
    assert check(lines) == (0, "checked 2 keys, problems: 0\n", "".join(f"swimring: {one}\n" for one in warnings))
    assert json.loads(check(lines, "--json")[1]).get("warnings", []) == warnings
