"""An export has a key as of one checkpoint or fails, and an import replaces a key in one save or not at all."""

import json
import random

import pytest
import trio

from swimring import CallError, InvalidRequest
from swimring.admin.inspection.state_file import RecordsLine, StateLine, read_line, to_document
from swimring.admin.inspection.state_records import ExportedKey, ImportedKey
from swimring.codec import decode
from swimring.ownership.durable import record_transfer
from tests.support.state.durable_chats import simulate, stored_records


def asking(node, before=None):
    """Return what sends commands. ``before`` is called with each one."""

    async def ask(message):
        if before is not None:
            await before(message)
        return await node.request({"ns": "swimring", **message})

    return ask


async def export(ask, key=b"k", **options):
    """Return the lines of a key, after their way through a file."""
    exported = ExportedKey(key, **options)
    try:
        await exported.read(ask, "chats")
        return [read_line(json.dumps(to_document(line))) for line in exported.lines()]
    finally:
        exported.close()


def values(lines):
    return [decode(value) for line in lines if isinstance(line, RecordsLine) for _, _, value in line.records]


async def stage(node, lines, key=b"k"):
    imported = ImportedKey(asking(node), "chats", key, 1, replace=True)
    for line in lines[:-1]:
        imported.add(line)
    await imported.store()
    return imported


async def switch(node, imported, entry: StateLine):
    fields = {"service": "chats", "of": imported.key, "state": entry.state, "reminders": entry.reminders}
    message = {"cmd": "write_state", **fields, "replace": True, "staged": list(await imported.finish(entry))}
    await asking(node)(message)
    return message


async def say(node, chats, texts):
    for text in texts:
        await node.call(chats.say, "k", text)


def test_an_export_leaves_out_what_is_appended_behind_its_state():
    async def scenario(cluster, chats, node):
        await say(node, chats, "ab")
        lines = await export(asking(node, lambda message: say(node, chats, "c" * (message["cmd"] == "read_records"))))
        assert (values(lines), decode(lines[-1].state)["count"], lines[-1].records.count) == (["a", "b"], 2, 2)

    simulate(scenario)


async def rewrite(own, mine):
    own.state.user += "x"
    mine.put(1, own.state.user)


async def begin_anew(own, mine):
    await own.delete()
    own.state = own.state
    await rewrite(own, mine)
    await own.checkpoint()


@pytest.mark.parametrize("changes", [2, 100])
def test_a_key_that_begins_anew_is_read_again_and_the_export_fails_if_that_does_not_end(changes):
    async def scenario(cluster, chats, node):
        await chats.run(node, "k", rewrite)
        left = [begin_anew] * changes

        async def disturb(message):
            if message["cmd"] != "read_key" and left:
                await chats.run(node, "k", left.pop())

        if changes == 2:
            lines = await export(asking(node, disturb))
            assert values(lines) == [decode(lines[-1].state)["user"]] == ["xxx"]
        else:
            with pytest.raises(CallError, match="the export is not complete"):
                await export(asking(node, disturb))

    simulate(scenario)


@pytest.mark.parametrize("needs_snapshot", [True, False])
def test_a_key_that_changes_before_each_read_is_exported_as_of_its_state(seed, needs_snapshot, monkeypatch):
    monkeypatch.setattr(record_transfer, "PAGE_ROWS", 5)
    rng, records, versions = random.Random(seed), {}, {}

    async def edit(own, mine):
        for _ in range(4):
            id_ = rng.choice([rng.randrange(20), f"event {rng.randrange(20)}"])
            if rng.random() < 0.3:
                mine.delete(id_)
                records.pop(id_, None)
            else:
                records[id_] = f"{len(versions)}"
                mine.put(id_, records[id_])
        own.state.user = f"{len(versions)}"
        versions[own.state.user] = dict(records)

    async def scenario(cluster, chats, node):
        for _ in range(10):
            await chats.run(node, "k", edit)
        lines = await export(asking(node, lambda _: chats.run(node, "k", edit)), needs_snapshot=needs_snapshot)
        found = [(id_, decode(value)) for line in lines[:-1] for _, id_, value in line.records]
        assert len(found) == len(dict(found)) == lines[-1].records.count > 10
        if needs_snapshot:
            assert dict(found) == versions[decode(lines[-1].state)["user"]]

    simulate(scenario)


def test_staged_records_outlast_sweeps_and_passes_and_count_only_from_the_switch_on():
    async def scenario(cluster, chats, node):
        await say(node, chats, "ab")
        lines = await export(asking(node))
        await say(node, chats, "c")
        imported = await stage(node, lines)
        await trio.sleep(130)
        assert await chats.texts(node, "k") == ["a", "b", "c"]
        message = await switch(node, imported, lines[-1])
        assert await node.call(chats.say, "k", "d") == 3
        await asking(node)(message)  # a repetition
        await imported.abandon()
        await trio.sleep(61)
        assert (await chats.texts(node, "k"), stored_records(cluster)) == (["a", "b", "d"], 3)

    simulate(scenario)


@pytest.mark.parametrize("is_abandoned", [True, False], ids=["abandoned", "claim ended"])
def test_the_records_of_an_import_that_has_stopped_are_swept_and_replace_nothing(is_abandoned, monkeypatch):
    monkeypatch.setattr(record_transfer, "STAGING_LASTS", 100.0)

    async def scenario(cluster, chats, node):
        await say(node, chats, "ab")
        lines = await export(asking(node))
        await say(node, chats, "c")
        imported = await stage(node, lines)
        if is_abandoned:
            await imported.abandon()
        else:
            await trio.sleep(100)
        with pytest.raises(InvalidRequest, match="waited too long"):
            await switch(node, imported, lines[-1])
        await trio.sleep(61)
        assert (await chats.texts(node, "k"), stored_records(cluster)) == (["a", "b", "c"], 3)

    simulate(scenario)


def test_receipts_and_answers_move_with_their_key_without_those_of_later_calls():
    def adding(call):
        async def add(own, mine):
            own.open_records()[0].add_receipt(call, b"answer")

        return add

    async def read(own, mine):
        found = await own.open_records()[0].read_receipts(frozenset([b"early", b"late"]))
        return [found.get(b"early"), found.get(b"late")]

    async def scenario(cluster, chats, node):
        async def call_meanwhile(message):
            if message["cmd"] == "read_records":
                await chats.run(node, "k", adding(b"late"), "once")

        await chats.run(node, "k", adding(b"early"), "once")
        lines = await export(asking(node, call_meanwhile))
        await switch(node, await stage(node, lines, b"copy"), lines[-1])
        assert await chats.run(node, "copy", read) == [b"answer", None]
        copied = await export(asking(node), b"copy")
        assert copied[-1].answers == lines[-1].answers != b""
        assert copied[0].receipts == lines[0].receipts

    simulate(scenario)


def test_a_repeated_switch_of_a_key_with_only_receipts_undoes_no_later_write():
    async def add(own, mine):
        own.state.user = "ada"
        own.open_records()[0].add_receipt(b"call", b"answer")

    async def user_of(own, mine):
        return own.state.user

    async def scenario(cluster, chats, node):
        await chats.run(node, "k", add, "once")
        lines = await export(asking(node))
        message = await switch(node, await stage(node, lines, b"copy"), lines[-1])
        await node.call(chats.name, "copy", "bob")
        await asking(node)(message)
        assert await chats.run(node, "copy", user_of) == "bob"

    simulate(scenario)
