"""Programs and operators see how far queues lag. An operator retries or drops the record of one that is stuck."""

import json

import pytest
import trio

from swimring import DueBatch, DueRecord, InvalidRequest, Later, OwnershipLost, Request, Service
from swimring.admin.http import queue_report
from swimring.admin.http.findings import groups
from swimring.cli.data.due_work import DueSurvey, print_survey
from swimring.client import connect
from swimring.node.operations import reports
from swimring.ownership.activation import idle_keys, open_memory
from swimring.ownership.leases.open_records import OpenRecords
from swimring.ownership.queues import listing
from swimring.ownership.reminders import due_keys
from swimring.service import builtin_api
from swimring.testing.world.runtime.task_gate import belonging_to
from tests.support.monitoring.admin_ports import start_ports
from tests.support.monitoring.failing_post import Post

pytestmark = pytest.mark.crashes_on_purpose


class Mail:
    """The consumer fails at the letter "bad", hangs at "hang", and puts "later" off. ``read_as`` is their type."""

    def __init__(self, *, batch=False, read_as=int | str, consumes=True, idle=5, retry=3600):
        self.sent, self.is_mended = [], False
        self.app = app = Service("mail")
        self.letters = letters = app.own_keys(int, durable=True, idle=idle).records("letters", read_as)

        @app.on("write", once=True)
        async def write(request: Request, texts: list[int | str]) -> None:
            for text in texts:
                letters.of(request).append(text)

        @app.on("hold", once=True)
        async def hold(request: Request) -> None:
            letters.of(request).pause()

        self.write, self.hold = write, hold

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


async def test_a_failing_consumer_shows_its_key_record_and_error_until_a_retry_succeeds(cluster, caplog):
    mail = Mail()
    (port,) = await start_ports(cluster, 1, mail.app)
    await port.node.call(mail.write, "ada", [1, "bad", 3])
    await trio.sleep(100)
    assert measured(port) == (2, 100)
    assert "failed at record 2 of letters in key 'ada'" in caplog.text
    assert await port.findings() == {"queues": ["warn", "key ada of mail"]}
    (words,) = await found(port)
    assert words.startswith("its queue letters has 2 records, and the oldest has waited for 100 s")
    assert words.endswith("record 2 has failed once, last with ConnectionError")
    assert (await due(port)).consumers == ((b"ada", "letters", 2, 2, 2, 1, "ConnectionError: MARK", False, False),)

    mail.is_mended = True
    await restart(port, retry=("letters", None))
    await trio.sleep(2)
    assert mail.sent == [1, "bad", 3]
    assert (measured(port), await port.findings(), (await due(port)).consumers) == ((0, 0), {}, ())


async def start_backlogs(cluster):
    """Return the program and the port of a node without it. The keys of acme have a queue of each status."""
    mail = Mail()
    await start_ports(cluster, 2, mail.app)
    (port,) = await start_ports(cluster, 1)
    for key in "acme/paused", "acme/empty", "other":
        await port.node.call(mail.hold, key)
    queues = {"acme/done": [1], "acme/due": ["hang"], "acme/later": ["later", 2], "acme/retry": [1, "bad", 3, 4]}
    for key, texts in (queues | {"acme/paused": [1, 2, 3, 4], "other": [1]}).items():
        await port.node.call(mail.write, key, texts)
    await trio.sleep(30)
    return mail, port


async def test_the_query_the_command_and_the_dashboard_show_the_same_queues_and_open_no_key(cluster, capsys):
    mail, port = await start_backlogs(cluster)
    expected = [("acme/due", 1, "due"), ("acme/later", 2, "later"), ("acme/paused", 4, "paused")]
    expected += [("acme/retry", 3, "retry")]
    open_keys = [each.node.ownership_statistics().scopes for each in cluster.awake[:2]]
    survey = DueSurvey((), within=1, prefix=b"acme/")
    with belonging_to("shell"):
        async with connect(f"{port.node.name}:7979") as mesh:
            for caller in mesh, port.node:
                listed = [each async for each in caller.backlogs(mail.letters, prefix="acme/")]
                assert [(each.key, each.count, each.status) for each in listed] == expected
                assert [each.age for each in listed] == [pytest.approx(30, abs=1)] * 4
            await survey.ask_all(mesh)

    assert print_survey(survey, now=0, as_json=True) == 0
    shown = json.loads(capsys.readouterr().out)
    assert [(row["kind"], row["due"]) for row in shown["due"]] == [("record", 1)]
    waiting = sorted((row["key"], row["waiting"], row["status"]) for row in shown["queues"])
    assert waiting == [("acme/empty", 0, "paused"), *expected[1:]]

    queues = (await port.read("/api/cluster", {}))["queues"]
    assert [(total["waiting"], total["keys"], total["paused"]) for total in queues["totals"]] == [(11, 5, 3)]
    assert [queue["key"] for queue in queues["longest"][:3]] == ["acme/paused", "acme/retry", "acme/later"]
    assert [each.node.ownership_statistics().scopes for each in cluster.awake[:2]] == open_keys
    assert sum(open_keys) <= 3  # the paused keys are closed

    await port.node.call(mail.hold, "acme/retry")
    await trio.sleep(40)
    assert (await port.findings())["queues"] == ["warn", "key acme/due of mail"]  # it hangs, and no other is a warning


async def test_the_command_gives_a_waiting_queue_one_line_and_a_paused_one_no_failure(cluster, capsys):
    mail = Mail()
    (port,) = await start_ports(cluster, 1, mail.app)
    await port.node.call_many(mail.write, ["ada", "bob"], ["bad"])
    await trio.sleep(2)
    await port.node.call(mail.hold, "bob")
    survey = DueSurvey((), within=1)
    with belonging_to("shell"):
        async with connect(f"{port.node.name}:7979") as mesh:
            await survey.ask_all(mesh)
    print_survey(survey, now=0, as_json=False)
    first, gap, title, _, *lines = capsys.readouterr().out.splitlines()
    assert (first, gap, title[:6]) == ("nothing is due now, but some work waits", "", "queues")
    ada, bob = sorted(line.split() for line in lines)
    assert ("retry" in ada, ada[-1], bob[-4:]) == (True, "MARK", ["paused", "-", "-", "-"])


async def test_the_warning_about_a_refused_debit_names_the_consumer(cluster, caplog):
    app = Service("jobs")
    jobs = app.own_keys(int, durable=True).records("jobs", int)

    @app.on("debit", once=True)
    async def debit(request: Request, job: int | None = None) -> None:
        if job:
            jobs.of(request).append(job)

    @jobs.consume()
    async def run(request: Request, record: DueRecord[int]) -> None:
        await request.node.call(debit, "wallet")
        raise Later(5)

    await (await cluster.start(1, app))[0].node.call(debit, "ada", 1)
    await trio.sleep(7)
    (warning,) = (text for text in caplog.messages if "runs again" in text)
    assert (warning.startswith("the consumer 'jobs' of key 'ada'"), "reminder" in warning) == (True, False)


async def test_queues_beyond_one_answer_are_each_counted_once(cluster, monkeypatch):
    monkeypatch.setattr(listing, "_PAGE_BYTES", 100)
    monkeypatch.setattr(queue_report, "MOST_LONGEST", 2)
    mail, port = await start_backlogs(cluster)
    assert [each.count async for each in port.node.backlogs(mail.letters)] == [1, 2, 4, 3, 1]
    shown = []
    for _ in range(6):
        shown.append((await port.read("/api/cluster", {}))["queues"])
        await trio.sleep(2)
    assert shown[0]["partly_read"] == ["mail"]
    for queues in shown[3:]:
        assert (queues["totals"][0]["waiting"], queues["unlisted"], queues["partly_read"]) == (11, 3, [])
        assert [queue["waiting"] for queue in queues["longest"]] == [4, 3]


async def test_a_cut_list_of_findings_keeps_the_longest_queue_and_counts_the_others(cluster, monkeypatch):
    monkeypatch.setattr(reports, "MOST_REPORTED", 4)
    monkeypatch.setattr(groups, "MOST_CASES", 2)
    mail = Mail()
    (port,) = await start_ports(cluster, 1, mail.app)
    for key in "abcdez":
        await port.node.call(mail.write, key, ["bad"] * (9 if key == "z" else 2 if key == "e" else 1))
    await trio.sleep(5)
    by_check = {group["check"]: group for group in await port.groups()}
    assert [case["subjects"][0]["name"] for case in by_check["queues"]["cases"]] == ["key z of mail", "key e of mail"]
    assert by_check["queues"]["more"] == 2
    assert "does not list 2 more" in by_check["reminders"]["cases"][0]["found"]


async def test_the_view_of_a_closed_key_shows_the_work_that_it_showed_while_open(cluster):
    async def work_at(port):
        view = await port.read("/api/key", service="post", key="ada")
        failing = sorted(row["name"] for row in view["failing"])
        return failing, len(view["sent"]["lines"]), [queue["waiting"] for queue in view["queues"]], view["tried"]

    post = Post()
    (port,) = await start_ports(cluster, 1, post.app)
    for handler in post.remind, post.send:
        await port.node.call(handler, "ada")
    await port.node.call(post.write, "ada", 12)
    await port.node.call(post.write, "adam")
    await trio.sleep(5)
    expected = ["letters", "mail"], 1, [12], [{"name": "letters", "id": 1, "value": '"MARK letter 1"'}]
    assert await work_at(port) == expected
    await port.member.drain()
    (port,) = await start_ports(cluster, 1, post.app, paused=True)
    assert (await work_at(port), port.node.ownership_statistics().scopes) == (expected, 0)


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
    for record, dropped in (1, 1), (2, 1), (2, 0):
        assert (await restart(port, retry=("letters", record))).dropped == dropped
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
        ({"retry": ("leters", None)}, "no consumer of records 'leters' .* its queues: letters"),
        ({"retry": ("letters", 1)}, "2 to 2 do"),
        ({"retry": ("letters", 3)}, "2 to 2 do"),
    ):
        with pytest.raises(InvalidRequest, match=reason):
            await restart(port, **changes)
    others = await port.node.call(builtin_api.pause_queue, None, "mail", b"ada", name="leters", is_paused=True)
    assert list(others) == ["letters"]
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
    await trio.sleep(92)
    assert len(mail.sent) == 40
