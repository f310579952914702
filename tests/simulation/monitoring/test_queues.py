"""An operator sees a queue that is stuck, and retries or drops its record."""

import pytest
import trio

from swimring import DueBatch, DueRecord, InvalidRequest, Later, OwnershipLost, Request, Service
from swimring.ownership.activation import idle_keys, open_memory
from swimring.ownership.leases.open_records import OpenRecords
from swimring.ownership.reminders import due_keys
from swimring.service import builtin_api
from tests.support.monitoring.admin_ports import start_ports

pytestmark = pytest.mark.crashes_on_purpose


class Mail:
    """The consumer fails at the letter "bad", hangs at "hang", and puts "later" off. ``read_as`` is their type."""

    def __init__(self, *, batch=False, read_as=int | str, consumes=True, idle=5, retry=3600):
        self.sent, self.is_mended = [], False
        self.app = app = Service("mail")
        letters = app.own_keys(int, durable=True, idle=idle).records("letters", read_as)

        @app.on("write", once=True)
        async def write(request: Request, texts: list[int | str]) -> None:
            for text in texts:
                letters.of(request).append(text)

        self.write = write

        async def send(texts):
            if "hang" in texts:
                await trio.sleep_forever()
            if "later" in texts:
                raise Later(after=3600)
            if "bad" in texts and not self.is_mended:
                raise ConnectionError("MARK")
            self.sent += texts

        async def deliver(request: Request, record: DueRecord[read_as]) -> None:
            await send([record.value])

        async def deliver_batch(request: Request, records: DueBatch[read_as]) -> None:
            await send([record.value for record in records])

        if consumes:
            letters.consume(retry=[retry], batch=batch)(deliver_batch if batch else deliver)


async def found(port, check="queues"):
    return [case["found"] for group in await port.groups() if group["check"] == check for case in group["cases"]]


async def restart(port, **changes):
    return await port.node.call(builtin_api.restart_key, None, "mail", b"ada", **changes)


async def due(port):
    first = await port.node.call(builtin_api.count_due, None, "mail")
    return await port.node.call(builtin_api.count_due, None, "mail", after=first.after)


def measured(port):
    statistics = port.node.ownership_statistics()
    return statistics.waiting_records["mail"], round(statistics.oldest_records["mail"], -1)


async def test_a_failing_consumer_shows_its_key_record_and_error_until_a_retry_succeeds(cluster):
    mail = Mail()
    (port,) = await start_ports(cluster, 1, mail.app)
    await port.node.call(mail.write, "ada", [1, "bad", 3])
    await trio.sleep(100)
    assert measured(port) == (2, 100)
    assert await port.findings() == {"queues": ["warn", "key ada of mail"]}
    (words,) = await found(port)
    assert words.startswith("its queue letters has 2 records, and the oldest has waited for 100 s")
    assert words.endswith("record 2 has failed once, last with ConnectionError")
    assert (await due(port)).consumers == ((b"ada", "letters", 2, 2, 2, 1, "ConnectionError: MARK", False),)

    mail.is_mended = True
    await restart(port, retry=("letters", None))
    await trio.sleep(2)
    assert mail.sent == [1, "bad", 3]
    assert (measured(port), await port.findings(), (await due(port)).consumers) == ((0, 0), {}, ())


async def test_a_consumer_that_cannot_read_its_records_shows_the_error(cluster, monkeypatch):
    async def fail_to_read(*arguments):
        raise OwnershipLost("the statement has timed out")

    mail = Mail()
    (port,) = await start_ports(cluster, 1, mail.app)
    with monkeypatch.context() as patch:
        patch.setattr(OpenRecords, "read", fail_to_read)
        await port.node.call(mail.write, "ada", [1])
        await trio.sleep(12)
        (words,) = await found(port)
    assert words.endswith("reading its records has failed with OwnershipLost")
    await trio.sleep(10)
    assert (mail.sent, await found(port)) == ([1], [])


@pytest.mark.parametrize("batch", [False, True])
async def test_a_dropped_record_is_passed_over_and_no_other(cluster, batch):
    mail = Mail(batch=batch)
    port, _ = await start_ports(cluster, 2, mail.app)
    await port.node.call(mail.write, "ada", [1, "bad", 3])
    await trio.sleep(2)
    (words,) = await found(port)
    assert ("the batch 1 to 3 has failed" if batch else "record 2 has failed") in words
    assert (await restart(port, retry=("letters", 2))).dropped == 1
    await trio.sleep(2)
    assert (mail.sent, await found(port)) == ([1, 3], [])


@pytest.mark.parametrize("batch", [False, True])
async def test_a_record_that_cannot_be_read_is_named_and_can_be_dropped(cluster, batch):
    old = Mail()
    (port,) = await start_ports(cluster, 1, old.app, paused=True)
    await port.node.call(old.write, "ada", ["text", 2])
    await trio.sleep(100)
    assert await found(port) == []
    assert [group[:3] for group in (await due(port)).groups] == [("record", "letters", 2)]
    await port.member.drain()
    mail = Mail(batch=batch, read_as=int)
    (port,) = await start_ports(cluster, 1, mail.app, allow_field_changes=True)
    await trio.sleep(40)
    (consumer,) = (await due(port)).consumers
    assert consumer.first == 1
    assert "record 1 " in consumer.error
    await restart(port, retry=("letters", 1))
    await trio.sleep(2)
    assert mail.sent == [2]


async def test_a_drop_leaves_a_consumer_paused_and_a_retry_does_not(cluster):
    mail = Mail()

    @mail.app.on("pause", once=True)
    async def pause(request: Request) -> None:
        await request.own.remind("letters", after=3600)

    (port,) = await start_ports(cluster, 1, mail.app)
    await port.node.call(pause, "ada")
    await port.node.call(mail.write, "ada", [1, 2, 3])
    for record in 1, 2:
        assert (await restart(port, retry=("letters", record))).dropped == 1
        await trio.sleep(2)
    assert mail.sent == []
    await restart(port, retry=("letters", None))
    await trio.sleep(2)
    assert mail.sent == [3]


async def test_a_mistyped_order_changes_nothing(cluster):
    mail = Mail()
    (port,) = await start_ports(cluster, 1, mail.app)
    await port.node.call(mail.write, "ada", [1, "bad"])
    await trio.sleep(2)
    before = (await due(port)).consumers
    for changes, reason in (
        ({"drop": ("letters", "")}, "is a consumer"),
        ({"retry": ("leters", None)}, "no consumer of records 'leters'"),
        ({"retry": ("letters", 1)}, "2 to 2 do"),
        ({"retry": ("letters", 3)}, "2 to 2 do"),
    ):
        with pytest.raises(InvalidRequest, match=reason):
            await restart(port, **changes)
    await trio.sleep(2)
    assert (await due(port)).consumers == before


async def test_a_handler_is_named_when_it_has_run_for_a_minute_and_can_be_dropped(cluster):
    mail = Mail()
    (port,) = await start_ports(cluster, 1, mail.app)
    await port.node.call(mail.write, "ada", ["hang", 2])
    await trio.sleep(50)
    assert await found(port) == []
    await trio.sleep(15)
    (words,) = await found(port)
    assert words.endswith("its handler has run for 65 s with record 1")
    await restart(port, retry=("letters", 1))
    await trio.sleep(2)
    assert mail.sent == [2]


async def test_a_consumer_that_has_put_its_record_off_is_no_finding_and_has_an_age_of_its_own(cluster):
    mail = Mail()
    (port,) = await start_ports(cluster, 1, mail.app)
    await port.node.call(mail.write, "ada", ["later"])
    await trio.sleep(4)
    assert port.node.ownership_statistics().oldest_records == {"mail": 0}
    assert port.node.ownership_statistics().oldest_paused_records == {"mail": pytest.approx(4, abs=0.1)}
    await trio.sleep(100)
    assert await port.findings() == {}


async def test_records_without_a_consumer_are_a_finding_although_their_key_is_closed(cluster):
    old = Mail()
    (port,) = await start_ports(cluster, 1, old.app, paused=True)
    await port.node.call(old.write, "ada", [1, 2])
    await port.member.drain()
    (port,) = await start_ports(cluster, 1, Mail(consumes=False).app, allow_field_changes=True)
    await trio.sleep(100)
    assert port.node.ownership_statistics().scopes == 0
    (words,) = await found(port, "unconsumed")
    assert words.startswith("its queue letters has 2 records")
    await restart(port, drop=("letters", ""))
    await trio.sleep(2)
    assert await found(port, "unconsumed") == []


async def test_failing_keys_that_do_not_fit_into_memory_stay_closed_until_their_retries(cluster, monkeypatch):
    monkeypatch.setattr(idle_keys, "MOST_KEPT_OPEN", 4)
    monkeypatch.setattr(due_keys, "MOST_KEPT_OPEN", 4)
    monkeypatch.setattr(open_memory, "OPEN_KEY_BYTES", 64 * 1024)
    opened = []
    add = idle_keys.IdleKeys.add
    monkeypatch.setattr(idle_keys.IdleKeys, "add", lambda *given: opened.append(1) or add(*given))
    mail = Mail(idle=300, retry=200)
    (port,) = await start_ports(cluster, 1, mail.app, state_memory=1024 * 1024)
    for key in range(40):
        await port.node.call(mail.write, str(key), ["bad"])
        await trio.sleep(0.1)
    assert port.node.ownership_statistics().scopes < 20

    opened.clear()
    await trio.sleep(150)
    assert len(opened) <= 2 * 4
    assert measured(port)[1] == 150
    assert len((await port.findings())["queues"]) > 20  # also the closed keys

    mail.is_mended = True
    await trio.sleep(52)
    assert len(mail.sent) == 40
