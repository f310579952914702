"""Release 0.16 has stored maps with numbers as keys, which it cannot read. samples/README.md has the database."""

import base64
import json
import lzma
import sqlite3
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path

import cbor2
import pytest
import trio

from swimring import CallError, open_node
from tests.support.releases import number_keys
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import swimring

SAMPLE = Path(__file__).with_name("samples") / "number-keys-0.16.sqlite.xz"


@pytest.fixture
def storage(tmp_path):
    (file := tmp_path / "events.sqlite").write_bytes(lzma.decompress(SAMPLE.read_bytes()))
    return str(file)


@asynccontextmanager
async def serving(kind, storage):
    """Yield functions that sell a seat, show a key, and run ``swimring state``."""
    app, sell, show = number_keys.program(kind)
    with trio.fail_after(HANGS):
        async with open_node(app, storage=storage, **number_keys.SETTINGS) as node:

            async def state(*arguments):
                return await swimring("state", *arguments, "--cluster", "events", "--join", str(node.me.address))

            yield partial(node.call, sell), partial(node.call, show), state


async def test_the_key_opens_with_the_old_class_and_with_the_mended_upgrade(storage):
    async with serving(number_keys.Before, storage) as (_sell, show, _state):
        assert await show("gig") == ["{1: 'a', 2: 'b'}"] * 2
    async with serving(number_keys.upgraded(int), storage) as (sell, _show, state):
        with pytest.raises(CallError, match=r"down of version 2 of Hall.*keys as str"):
            await sell("ball", "c")
        status, _, err = await state("check", f"{number_keys.__name__}:with_numbers", "--prefix", "ball")
        assert (status, "key ball: " in err, "down of version 2 of Hall" in err) == (1, True, True)
    async with serving(number_keys.upgraded(str), storage) as (sell, show, state):
        assert await show("gig") == ["ab"] * 2
        await sell("gig", "c")
        assert (await state("check", f"{number_keys.__name__}:with_texts", "--prefix", "gig"))[0] == 0
    async with serving(number_keys.Before, storage) as (_sell, show, _state):
        assert await show("gig") == ["{1: 'a', 2: 'b', 3: 'c'}"] * 2


async def test_the_commands_name_a_value_that_cannot_be_read_and_the_manual_repairs_it(storage, tmp_path):
    file, target = tmp_path / "events.jsonl", f"{number_keys.__name__}:before"
    async with serving(number_keys.Before, storage) as (_sell, show, state):
        status, out, err = await state("export", "events")
        file.write_text(out)
        states = {line["key"]: line["state"] for line in map(json.loads, out.splitlines()) if "state" in line}
        unreadable = base64.b64decode(states.pop("clash")["$unreadable"])
        assert (status, "events, key clash has a value that cannot be read" in err) == (1, True)
        one_seat = {"seats": {"1": "a"}}
        assert states == {"ball": one_seat, "gig": {"seats": {"1": "a", "2": "b"}}, "talk": one_seat}
        assert cbor2.loads(unreadable) == {"seats": {1: "a", "1": "b"}}

        status, out, err = await state("show", "events", "clash")
        assert (status, json.loads(out)["unreadable"], "clash" in err) == (1, True, True)
        for source, checked in ([], 4), ([str(file)], 3):
            status, out, err = await state("check", target, *source)
            assert (status, out.startswith(f"checked {checked} keys")) == (1, True)
            assert ("clash" in err, "gig" in err) == (True, False)
        status, out, err = await state("import", str(file))
        assert (status, out.startswith("imported 0 keys, skipped 3"), "'clash'" in err) == (1, True, True)

        exported = (await state("export", "events", "--prefix", "clash"))[1]
        value = json.dumps({"$unreadable": base64.b64encode(unreadable).decode()})
        file.write_text(exported.replace(value, '{"seats": {"1": "a", "2": "b"}}').replace(', "unreadable": true', ""))
        assert (await state("import", str(file), "--replace"))[0] == 0
        assert await show("clash") == ["{1: 'a', 2: 'b'}"] * 2
        assert (await state("export", "events"))[0] == 0


async def test_the_commands_name_a_damaged_row_and_go_on(storage, tmp_path):
    with closing(sqlite3.connect(storage)) as database, database:
        assert database.execute("UPDATE swimring_states SET content = x'ff' WHERE key = ?", [b"clash"]).rowcount == 1
    async with serving(number_keys.Before, storage) as (_sell, _show, state):
        status, out, err = await state("export", "events")
        keys = {line["key"] for line in map(json.loads, out.splitlines()) if "key" in line}
        assert (status, keys, "key clash: its row is damaged" in err) == (1, {"ball", "gig", "talk"}, True)
        (file := tmp_path / "events.jsonl").write_text(out)
        status, _, err = await state("import", str(file))
        assert (status, "the export had 4 keys, and the file has 3" in err) == (1, True)
        status, out, err = await state("check", f"{number_keys.__name__}:before")
        assert (status, out, "key clash" in err) == (1, "checked 3 keys, problems: 1\n", True)
        status, _, err = await state("show", "events", "clash")
        assert (status, "clash" in err) == (1, True)
