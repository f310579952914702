"""The lines of ``swimring state export``."""

import json
from dataclasses import fields, replace
from datetime import UTC, timedelta, timezone
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring import Serializer
from swimring.admin.inspection.state_file import (
    DamagedLine,
    End,
    Header,
    StateLine,
    read_line,
    to_document,
)
from swimring.cli.data.export_gaps import is_in_progress
from swimring.codec import decode, encode
from swimring.recipes._shared.topic_log import MAX_ROWS, TopicLog
from swimring.recipes.sets import SetRecord
from swimring.recipes.workflows.run_state import RunState
from swimring.state import StoredReminder

SAMPLE = Path(__file__).parents[2] / "storage/samples/export-1.jsonl"
NAMES = st.text(max_size=4) | st.binary(max_size=4) | st.sampled_from(["$bytes", "$map", "$other"])
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | NAMES | st.uuids() | st.sets(NAMES, max_size=1)
    | st.decimals(allow_nan=False, allow_infinity=False, places=3, min_value=-(10**9), max_value=10**9)
    | st.datetimes(timezones=st.sampled_from([UTC, timezone(timedelta(hours=-3, minutes=-30))])),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner, max_size=3),
    max_leaves=8,
)  # fmt: skip


def through_json(line):
    return read_line(json.dumps(to_document(line), allow_nan=False))


@pytest.mark.slow
@given(st.binary(max_size=8), VALUES)
def test_any_key_and_state_come_back_byte_for_byte(key, value):
    entry = StateLine(key=key, state=encode(value), reminders=[])
    assert through_json(entry) == entry


@pytest.mark.parametrize("due", [1_750_000_000.25, 1e13])
def test_a_reminder_comes_back_with_all_its_fields_but_its_trace(due):
    reminder = StoredReminder(
        name="ship",
        id="7",
        data=encode(b"\0"),
        token=b"8 bytes!",
        due=due,
        attempt=4,
        failures=1,
        lost=3,
        is_parked=True,
        began=1_700_000_000.5,
        notes=b"\xff",
        has_changed=True,
        line="ada",
        error="the bank is down",
    )
    left_out = [one.name for one in fields(reminder) if getattr(reminder, one.name) == one.default]
    assert left_out == ["origin", "moment"]  # a file has the moment as ``due``: see test_reminder_moments.py
    entry = StateLine(key=b"k", state=encode(1), reminders=[reminder.to_wire(now=0)])
    assert through_json(entry) == entry
    traced = replace(reminder, origin=bytes(range(26)))
    assert through_json(replace(entry, reminders=[traced.to_wire(now=0)])) == entry


def test_a_deleted_key_has_a_line_for_its_starts():
    entry = replace(entry_with(due=5, id="7"), state=b"")
    assert (through_json(entry), to_document(entry).keys()) == (entry, {"key", "starts"})
    assert is_in_progress(entry, now=0)


def entry_with(state=0, **reminder):
    reminders = [StoredReminder(name="pay", **reminder).to_wire(now=0)] if reminder else []
    return StateLine(key=b"k", state=Serializer(type(state)).dump(state), reminders=reminders)


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        (entry_with(), False),
        (entry_with(due=101), False),
        (entry_with(due=99), True),
        (entry_with(due=101, attempt=1), True),
        (entry_with(due=99, attempt=3, is_parked=True), False),
        (entry_with(RunState(workflow="pay"), due=1e9), True),
        (entry_with(RunState(workflow="pay", status="done"), due=1e9), False),
        (entry_with({"status": "running"}), False),
    ],
)
def test_a_run_is_in_progress_until_it_ends_and_a_reminder_from_when_it_is_due(entry, expected):
    assert is_in_progress(entry, now=100) is expected


def shown(kind, state):
    entry = StateLine(key=b"k", state=Serializer(kind).dump(state), reminders=[])
    assert through_json(entry) == entry
    return to_document(entry)["state"]


def test_members_of_sets_and_payloads_of_topics_are_shown_as_values():
    scores = shown(SetRecord[float], SetRecord({encode("zoë"): 1.5, encode([1, 2]): 2.0}))
    assert scores == {"members": {"$map": [[{"$cbor": "zoë"}, 1.5], [{"$cbor": [1, 2]}, 2.0]]}}
    log = TopicLog()
    for number in range(MAX_ROWS + 10):
        log = log.add(f"t{number}", encode(f"tea {number}"), epoch=1, keep=1, call_id="").trim(1, rows=MAX_ROWS)
    text = json.dumps(shown(TopicLog, log))
    assert any(log.archive)
    assert all(f'{{"$cbor": "tea {number}"}}' in text for number in range(MAX_ROWS + 10))


def test_other_bytes_stay_bytes():
    state = {"members": [b"\x18\x01", b"\xff", b""], "picture": [encode("tea")]}  # the first is 1, in a long form
    assert "$cbor" not in json.dumps(shown(dict[str, list[bytes]], state))


@pytest.mark.slow
@given(VALUES, st.binary(max_size=4))
def test_any_member_comes_back_byte_for_byte(value, raw):
    shown(SetRecord[None], SetRecord({encode(value): None, raw: None}))


def test_a_file_of_version_1_is_read_and_written_alike():
    texts = SAMPLE.read_text().splitlines()
    lines = [read_line(text) for text in texts]
    assert (lines[0], lines[-1]) == (Header(service="orders"), End(keys=3))
    assert [line.key for line in lines[1:-1]] == [b"plain", "zoë".encode(), b"\xff\0"]
    assert decode(lines[2].state)["newer"] == b"\0\xff"
    assert [json.dumps(to_document(line)) for line in lines] == texts


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('{"key": "k", "sta', "no JSON at column 14"),
        ("[1]", '"key" and "state"'),
        ('{"key": "k"}', '"key" and "state"'),
        ('{"key": "k", "state": 1, "reminder": []}', 'may have "reminders"'),
        ('{"key": "k", "state": 1, "state": 2}', "a name twice"),
        ('{"key": null, "state": 1}', "key"),
        ('{"key": "k", "state": "\\ud800"}', "surrogate"),
        ('{"key": "k", "state": {"$date": "2031"}}', r"no type \$date; there are \$bytes"),
        ('{"key": "k", "state": {"$decimal": "9,90"}}', r"\$decimal cannot have the value '9,90'"),
        ('{"key": "k", "state": {"$decimal": 9.9}}', "takes text"),
        ('{"key": "k", "state": {"$set": [[]]}}', r"\$set cannot"),
        ('{"key": "k", "state": {"$datetime": "2031-05-04T12:30"}}', "zone"),
        ('{"key": "k", "state": 1, "reminders": [{"name": "a"}]}', '"name" and "due"'),
        ('{"key": "k", "state": 1, "reminders": [{"name": "a", "due": "2031-05-04"}]}', "no time zone"),
        ('{"key": "k", "state": 1, "reminders": [{"name": 5, "due": 0}]}', "malformed reminder"),
        ('{"key": "k", "state": 1, "reminders": 5}', "array"),
        ('{"key": "k", "starts": []}', '"key" and "state"'),
        ('{"key": "k", "starts": [{"name": "a"}]}', '"name" and "due"'),
        ('{"format": "swimring states", "version": 3}', "format version 3, and this release of swimring reads 1"),
        ('{"key": "k", "records": [["log", 1]]}', "a record is an array"),
        ('{"key": "k", "records": [["log", true, 1]]}', "an int of 64 bits"),
        ('{"key": "k", "records": [["", 1, 1]]}', "name of records"),
        ('{"key": "k", "records": 5}', "not iterable"),
        ('{"key": "k", "receipts": [["zz", "", 1]]}', "hexadecimal"),
        ('{"key": "k", "state": 1, "records": {"count": 1, "last_ids": {"log": -1}}}', "last_ids"),
        ('{"key": "k", "state": 1, "receipts": 3}', "answers"),
        ('{"format": "swimring states", "version": 1}', "service"),
        pytest.param("[" * 100_000, "too deeply", id="deep"),
    ],
)
def test_a_damaged_line_is_refused_with_its_cause(text, cause):
    with pytest.raises(DamagedLine, match=cause):
        read_line(text)


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ('{"format": "swimring states ", "version": 1, "service": "a"}', "a header must have"),
        ('{"version": 1, "service": "a"}', "a header must have"),
        ('{"exported": 3.0}', "with a whole number"),
    ],
)
def test_a_damaged_first_or_last_line_is_not_taken_for_that_of_a_key(line, reason):
    with pytest.raises(DamagedLine, match=reason):
        read_line(line)
