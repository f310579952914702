"""``swimring state import --service --replace`` reads its file twice, and first looks for keys of two services."""

import gzip
import io
import json
import os
import sys
from functools import partial

import pytest

from swimring import ConfigError
from swimring.admin.inspection.state_file import End, Header, StateLine, to_document
from swimring.cli.data.replacement import check_replacement
from swimring.cli.data.state import import_states, read_export
from swimring.codec import encode
from swimring.state import KEEP, StoredReminder
from tests.support.system.windows_pipes import open_as_on_windows


def export_of(service, *keys):
    states = [StateLine(key=key.encode(), state=encode({}), reminders=[]) for key in keys]
    lines = [Header(service=service, version=1), *states, End(keys=len(keys))]
    return "".join(f"{json.dumps(to_document(line))}\n" for line in lines)


@pytest.fixture(params=["file", "gzip", "UTF-16", "pipe", "pipe with gzip", "pipe of Windows"])
def given(request, tmp_path, monkeypatch):
    """Return a function that offers a text to the command, and returns the argument for it."""
    reading, writing = os.pipe()

    def give(text):
        raw = text.encode("utf-16" if request.param == "UTF-16" else "utf-8")
        raw = gzip.compress(raw) if "gzip" in request.param else raw
        if "pipe" not in request.param:
            (tmp_path / "export").write_bytes(raw)
            return str(tmp_path / "export")
        sender.write(raw)
        sender.close()
        monkeypatch.setattr(sys, "stdin", stdin)
        return "-"

    pipe = open_as_on_windows(reading) if "Windows" in request.param else os.fdopen(reading, "rb")
    with io.TextIOWrapper(pipe) as stdin, os.fdopen(writing, "wb") as sender:
        yield give


@pytest.mark.parametrize("order", [("wallets", "profiles"), ("profiles", "wallets")])
def test_two_services_with_one_key_are_refused_before_any_node_is_asked(given, order):
    file = given(export_of(order[0], "ada", "bob") + export_of(order[1], "cy", "bob"))
    with pytest.raises(ConfigError, match=f"{order[0]} and {order[1]} both have the key bob"):
        import_states(file, service="wallets", replace=True)


@pytest.mark.parametrize("second", [export_of("europe", "cy"), export_of("asia", "ada")], ids=["merge", "repetition"])
def test_any_other_file_is_read_whole_after_the_check(given, second):
    file = given(export_of("asia", "ada", "bob") + second)
    with read_export(file, check=partial(check_replacement, "wallets")) as (first, lines):
        assert first.service == "asia"
        assert [type(line) for _, line in lines] == [StateLine, StateLine, End, Header, StateLine, End]


def test_a_due_reminder_is_refused_but_not_the_removal_of_expired_records():
    def check(name):
        due = StoredReminder(name=name, token=bytes(8), due=1.0).to_wire(now=0.0)
        line = StateLine(key=b"ada", state=encode({}), reminders=[due])
        check_replacement(None, Header(service="mail", version=1), iter([(2, line)]))

    check(KEEP)
    with pytest.raises(ConfigError, match="may have run since"):
        check("letters")
