from __future__ import annotations

import io
import json
import logging
import math
import os
import random
import signal
import sys
import threading
from decimal import Decimal
from logging.handlers import MemoryHandler, QueueHandler, QueueListener
from queue import SimpleQueue

import pytest
from opentelemetry.trace import NonRecordingSpan, SpanContext, use_span

from swimring.errors import ConfigError
from swimring.node.failure_log import FailureLog
from swimring.node.operations.log_level import override_log_level
from swimring.observe import JsonFormatter, RepeatFilter, set_up_logging
from swimring.observe.log_setup import MAX_ERROR, PAUSE, REMEMBERED, LogRepair
from swimring.tracing import Trace, use_trace


def line(text: str, *args: object, at: float = 0.0, level: int = logging.WARNING, **extra: object) -> logging.LogRecord:
    record = logging.LogRecord("swimring.test", level, __file__, 1, text, args, None)
    record.created = at
    record.__dict__.update(extra)
    return record


def test_json_lines_contain_the_facts() -> None:
    formatter = JsonFormatter({"cluster": "kv", "node": "a"})
    told = json.loads(formatter.format(line("%s is dead", "b", event="member.dead", peer="b", at=1.5)))
    assert told == {
        "ts": "1970-01-01T00:00:01.500+00:00",
        "level": "warning",
        "logger": "swimring.test",
        "cluster": "kv",
        "node": "a",
        "event": "member.dead",
        "peer": "b",
        "msg": "b is dead",
    }


def test_facts_that_are_set_later_appear_in_later_lines() -> None:
    facts: dict[str, str] = {}
    formatter = JsonFormatter(facts)
    assert "node" not in json.loads(formatter.format(line("it starts")))
    facts["node"] = "a"
    assert json.loads(formatter.format(line("it is open")))["node"] == "a"


def test_line_ends_in_arguments_are_escaped() -> None:
    assert "\n" not in JsonFormatter().format(line("it said %s", "one\ntwo"))


def test_lines_within_a_trace_contain_its_ids() -> None:
    trace = Trace.begin(random.Random(1))
    with use_trace(trace):
        told = json.loads(JsonFormatter().format(line("hello")))
    assert (told["trace_id"], told["span_id"]) == (trace.trace_id, trace.span_id)


def test_a_line_with_an_error_carries_its_traceback() -> None:
    try:
        raise ZeroDivisionError("no")
    except ZeroDivisionError:
        record = line("it failed")
        record.exc_info = sys.exc_info()
    told = json.loads(JsonFormatter().format(record))
    assert told["error"].endswith("ZeroDivisionError: no")
    assert RepeatFilter().filter(record)
    assert RepeatFilter().filter(record)


def test_repeated_lines_are_suppressed_and_counted_in_the_next() -> None:
    repeats = RepeatFilter()
    flood = [line("no answer from %s", "b", at=n / 100) for n in range(100)]
    assert [repeats.filter(each) for each in flood] == [True] + [False] * 99
    later = line("no answer from %s", "b", at=PAUSE + 1)
    assert repeats.filter(later)
    assert later.getMessage() == "no answer from b (99 more like it since the last)"
    assert repeats.filter(line("no answer from %s", "c", at=PAUSE + 1)), "another peer is another line"


def test_a_log_call_with_wrong_arguments_is_reported_and_logging_continues(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stderr = io.StringIO()
    monkeypatch.setattr(sys, "stderr", stderr)
    monkeypatch.setattr(logging.root, "handlers", [])  # those of pytest would raise
    set_up_logging("info")
    logging.getLogger("somebody.else").info("%d apples", "many")
    logging.getLogger("swimring.x").info("hello")
    output = stderr.getvalue()
    assert "--- Logging error ---" in output
    assert json.loads(output.splitlines()[-1])["msg"] == "hello"


def test_a_log_stream_that_fails_raises_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    class Full(io.StringIO):
        def write(self, text: str, /) -> int:
            raise OSError(28, "No space left on device")

    monkeypatch.setattr(sys, "stderr", Full())
    set_up_logging("info")
    logging.getLogger("swimring.x").info("hello")


def test_the_repeat_filter_is_thread_safe() -> None:
    repeats = RepeatFilter()
    passed: list[int] = []

    def flood() -> None:
        passed.extend(number for number in range(2 * REMEMBERED) if repeats.filter(line(f"made up {number // 2}")))

    threads = [threading.Thread(target=flood) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(number // 2 for number in passed) == list(range(REMEMBERED))


def test_a_process_that_forks_while_a_line_is_written_can_log_in_the_child() -> None:
    lines = RepeatFilter()
    with lines._lock:  # as a thread that the child does not have
        child = os.fork()
        if not child:
            signal.alarm(10)  # ends a child that waits
            os._exit(0 if lines.filter(logging.makeLogRecord({"msg": "hello"})) else 1)
    assert os.waitpid(child, 0)[1] == 0


def test_lines_of_different_levels_are_not_repetitions() -> None:
    repeats = RepeatFilter()
    assert repeats.filter(line("late", level=logging.INFO))
    assert repeats.filter(line("late", level=logging.WARNING))


def test_the_number_of_remembered_lines_is_bounded() -> None:
    repeats = RepeatFilter()
    assert repeats.filter(line("the first"))
    for n in range(REMEMBERED):
        assert repeats.filter(line(f"made up {n}"))
    assert repeats.filter(line("the first"))  # forgotten, so not suppressed


def test_stderr_gets_json_if_it_is_not_a_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    stderr = io.StringIO()
    monkeypatch.setattr(sys, "stderr", stderr)
    set_up_logging("info", facts={"node": "a"})
    logging.getLogger("swimring.x").info("hello")
    logging.getLogger("swimring.x").debug("too much")
    assert [json.loads(each)["msg"] for each in stderr.getvalue().splitlines()] == ["hello"]
    assert logging.getLogger().level == logging.INFO


@pytest.mark.parametrize("form", ["text", "Text", "human"])
def test_the_text_format_writes_plain_lines(form: str, monkeypatch: pytest.MonkeyPatch) -> None:
    stderr = io.StringIO()
    monkeypatch.setattr(sys, "stderr", stderr)
    set_up_logging("warning", form=form)
    logging.getLogger("swimring.x").warning("hello")
    assert stderr.getvalue().endswith("WARNING swimring.x: hello\n")
    assert logging.getLogger().level == logging.WARNING


def test_control_characters_are_escaped_in_a_terminal_and_kept_elsewhere(monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    hostile = "a\x1b]0;title\x07b\u202ec"
    for stderr, shown in ((Terminal(), "a\\x1b]0;title\\x07b\\u202ec"), (io.StringIO(), hostile)):
        monkeypatch.setattr(sys, "stderr", stderr)
        set_up_logging("warning", form="human")
        logging.getLogger("swimring.x").warning("%s sent nonsense", hostile)
        assert f"{shown} sent nonsense" in stderr.getvalue()


@pytest.mark.parametrize(("level", "form"), [("loud", "auto"), ("info", "xml")])
def test_a_level_or_format_that_does_not_exist_is_a_config_error(level: str, form: str) -> None:
    with pytest.raises(ConfigError, match="use one of"):
        set_up_logging(level, form=form)


def test_json_lines_have_the_fields_of_extra() -> None:
    cycle = []
    cycle.append(cycle)
    extra = {"order": {"id": 7}, "total": Decimal("1.50"), "ratio": math.nan, "cycle": cycle, "by": {(1, 2): 3}}
    record = line("paid", **extra)
    record.level = "gold"
    found = json.loads(JsonFormatter().format(record), parse_constant=pytest.fail)
    assert {name: found[name] for name in found.keys() - {"ts", "logger", "msg"}} == {
        "order": {"id": 7}, "total": "1.50", "ratio": "nan", "cycle": "[[...]]", "by": "{(1, 2): 3}",
        "level": "warning", "extra_level": "gold",
    }  # fmt: skip


def test_only_the_lines_of_swimring_are_held_back(capsys):
    set_up_logging("info")
    for name in ["swimring.node", "swimring_shop"] * 3:
        logging.getLogger(name).info("again")
    written = [json.loads(each)["logger"] for each in capsys.readouterr().err.splitlines()]
    assert written == ["swimring.node", *["swimring_shop"] * 3]


def test_a_line_that_the_program_brings_to_the_console_is_not_written_again(capsys, monkeypatch):
    console = logging.StreamHandler()
    console.setLevel(logging.WARNING)
    console.addFilter(lambda record: record.msg != "filtered")
    listener = QueueListener(SimpleQueue(), console, respect_handler_level=True)
    log = logging.getLogger("shop")
    set_up_logging("info")
    for handler in console, QueueHandler(listener.queue):
        monkeypatch.setattr(log, "handlers", [handler])
        listener.start()
        log.info("low")
        log.error("high")
        log.error("filtered")
        listener.stop()
        written = capsys.readouterr().err
        assert [written.count(word) for word in ("low", "high", "filtered")] == [1, 1, 1]


def test_the_level_of_the_console_takes_no_line_from_a_handler_of_the_program(capsys):
    file = io.StringIO()
    logging.getLogger().addHandler(logging.StreamHandler(file))
    logging.getLogger().setLevel(logging.DEBUG)
    set_up_logging("info")
    for level in None, "debug", "error", None:
        override_log_level("a node", level)
        logging.getLogger("shop").debug("at %s", level)
    assert file.getvalue().splitlines() == ["at None", "at debug", "at error", "at None"]
    assert [json.loads(each)["msg"] for each in capsys.readouterr().err.splitlines()] == ["at debug"]


@pytest.mark.parametrize("form", ["json", "text"])
@pytest.mark.parametrize("text", ["x" * 200_000, ("x" * 99 + "\n") * 2_000], ids=["one line", "many"])
def test_a_huge_error_loses_its_middle(capsys, form, text):
    set_up_logging("info", form=form)
    error = ValueError(f"first {text} last")
    for options in {"msg": "failed", "exc_info": error}, {"msg": f"ValueError: {error}"}:
        logging.getLogger("swimring.node").error(**options)
        written = capsys.readouterr().err
        assert len(written) < 1.1 * MAX_ERROR
        assert all(part in written for part in ("ValueError: first", "cut from", " last"))


@pytest.mark.parametrize(("key", "shown"), [("k1", "k1"), (b"\xff", r'"\xff"'), (None, None)])
async def test_the_line_of_a_failed_call_has_its_key(caplog, key, shown):
    FailureLog([]).handler_failed("shop", "pay", key, RuntimeError(), is_cast=False)
    assert json.loads(JsonFormatter().format(caplog.records[0])).get("key") == shown


def with_tenant(record):
    record.msg = f"acme: {record.msg}"
    return True


@pytest.mark.parametrize(("make_filter", "prefixes"), [(RepeatFilter, 0), (lambda: with_tenant, 1)])
def test_a_filter_of_the_program_neither_loses_a_line_nor_edits_it_twice(capsys, make_filter, prefixes):
    set_up_logging("info")
    console = logging.StreamHandler()
    console.addFilter(make_filter())
    logging.getLogger().addHandler(console)
    logging.getLogger("shop").info("paid")
    written = capsys.readouterr().err
    assert (written.count("paid"), written.count("acme")) == (1, prefixes)


@pytest.mark.parametrize("passes", [0, 1])
@pytest.mark.parametrize("name", [None, "shop"])
def test_a_filter_of_the_program_is_called_once_for_each_record(capsys, monkeypatch, name, passes):
    def one_in_two(record):
        seen.append(record.msg)
        return len(seen) % 2 == passes

    seen = []
    lines = [str(number) for number in range(10)]
    logging.getLogger().handlers.clear()
    set_up_logging("info", form="json")
    console = logging.StreamHandler(sys.stdout)
    console.addFilter(one_in_two)
    with monkeypatch.context() as patch:
        patch.setattr(logging.getLogger(name), "handlers", [*logging.getLogger(name).handlers, console])
        for one in lines:
            logging.getLogger("shop").info(one)
    out, err = capsys.readouterr()
    assert seen == lines
    assert out.split() == lines[1 - passes :: 2]
    assert [json.loads(each)["msg"] for each in err.splitlines()] == lines[passes::2]


def test_swimring_writes_only_the_lines_that_all_console_handlers_refuse(capsys):
    set_up_logging("info", form="json")
    for name in "shop", "bank":
        console = logging.StreamHandler(sys.stdout)
        console.addFilter(logging.Filter(name))
        logging.getLogger().addHandler(console)
    for name in "shop", "bank", "other":
        logging.getLogger(name).info(name)
    out, err = capsys.readouterr()
    assert (out.split(), json.loads(err)["msg"]) == (["shop", "bank"], "other")


@pytest.mark.parametrize("names", [("shop", "other"), ("other", "shop")])
def test_the_first_line_is_written_once_beside_an_earlier_queue_with_a_filter(capsys, names):
    queued = QueueHandler(SimpleQueue())
    queued.addFilter(logging.Filter("shop"))
    logging.getLogger().handlers[:] = [queued]
    set_up_logging("info", form="json")
    listener = QueueListener(queued.queue, logging.StreamHandler(sys.stdout))
    listener.start()
    for name in names:
        logging.getLogger(name).info(name)
    listener.stop()
    out, err = capsys.readouterr()
    assert out.split() == ["shop"]
    assert [json.loads(each)["msg"] for each in err.splitlines()] == ["other"]


@pytest.mark.parametrize("through", ["queue", "buffer"])
def test_a_program_may_move_the_handler_of_swimring_behind_its_own(capsys, through):
    root = logging.getLogger()
    set_up_logging("info", form="json")
    repair = LogRepair()
    own = root.handlers[-1]
    listener = QueueListener(SimpleQueue(), own)
    root.handlers[:] = [QueueHandler(listener.queue) if through == "queue" else MemoryHandler(1, target=own)]
    listener.start()
    logging.getLogger("shop").info("opening")
    listener.stop()  # waits until the line is written
    listener.start()
    repair.resource_opened("logs")
    logging.getLogger("shop").info("open")
    listener.stop()
    assert [json.loads(written)["msg"] for written in capsys.readouterr().err.splitlines()] == ["opening", "open"]


def test_a_json_line_has_the_stack_but_no_traceback_that_a_filter_has_removed():
    record = logging.makeLogRecord({"msg": "odd", "stack_info": "Stack: here", "exc_text": "card 4111"})
    line = JsonFormatter().format(record)
    assert json.loads(line)["stack_info"] == "Stack: here"
    assert "4111" not in line


@pytest.mark.parametrize("level", ["info", "error"])
def test_a_level_in_the_settings_takes_no_line_from_caplog(caplog, capsys, level):
    set_up_logging(level)
    logging.getLogger("accounts").warning("wrong password")
    assert "wrong password" in caplog.text
    assert ("wrong password" in capsys.readouterr().err) == (level == "info")


def test_a_line_in_a_span_of_the_program_has_the_ids_of_that_span() -> None:
    own = SpanContext(trace_id=7, span_id=9, is_remote=False)
    with use_trace(Trace.read(f"00-{'a' * 32}-{'b' * 16}-01")), use_span(NonRecordingSpan(own)):
        fields = json.loads(JsonFormatter().format(line("paid")))
    assert (int(fields["trace_id"], 16), int(fields["span_id"], 16)) == (7, 9)
