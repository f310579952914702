"""The stdout of a parent whose reader stalls."""

import io
import json
import os
import select
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext, redirect_stdout

import pytest

from swimring.cli import standard_streams
from swimring.cli.running import output_queue
from tests.support.suite.hanging import HANGS

LINES = [f"{number:999}\n" for number in range(300)]
"""More than a pipe holds."""


def read_late():
    """Write all lines into a pipe before its reader begins, and return what that gets."""
    reading, writing = os.pipe()
    with os.fdopen(reading) as pipe, ThreadPoolExecutor(1) as reader:
        with os.fdopen(writing, "w") as stdout, redirect_stdout(stdout), output_queue.queued_stdout(str):
            sys.stdout.writelines(LINES)
            lines = reader.submit(pipe.readlines)
        return lines.result()


def test_a_late_reader_blocks_no_write_and_gets_each_line():
    assert read_late() == LINES


@contextmanager
def full_pipe(monkeypatch):
    """Make stdout a full pipe that does not block, as `swimring run` has it. Yield the reader, and the bytes in it."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with os.fdopen(reading, "rb") as pipe, os.fdopen(writing, "w") as stdout, redirect_stdout(stdout):
        monkeypatch.setattr(sys, "__stdout__", stdout)
        filled = os.write(writing, bytes(1 << 22))
        with standard_streams.drop_unwritable_output():
            yield pipe, filled


@pytest.mark.parametrize("is_parent", [True, False], ids=["parent", "node"])
def test_a_late_reader_gets_each_line_from_a_pipe_that_does_not_block(monkeypatch, is_parent):
    monkeypatch.setattr(standard_streams, "_READER_PATIENCE", 0 if is_parent else HANGS)
    waits = threading.Event()
    real_select = select.select
    monkeypatch.setattr(select, "select", lambda *arguments: waits.set() or real_select(*arguments))
    text = "".join(LINES).encode()
    with ThreadPoolExecutor(1) as reader, full_pipe(monkeypatch) as (pipe, filled):
        read = reader.submit(lambda: waits.wait(HANGS) and pipe.read(filled + len(text)))
        with output_queue.queued_stdout(str) if is_parent else nullcontext():
            sys.stdout.writelines(LINES)
            sys.stdout.flush()
        assert read.result(HANGS)[filled:] == text


def test_a_node_waits_only_once_for_a_stalled_reader_of_a_pipe_that_does_not_block(monkeypatch):
    waits = []
    monkeypatch.setattr(select, "select", lambda *arguments: waits.append(arguments))
    with full_pipe(monkeypatch) as (pipe, filled):
        for line in LINES:
            sys.stdout.write(line)
            sys.stdout.flush()
        assert len(waits) == 1
        os.read(pipe.fileno(), filled)
        sys.stdout.write("read again\n")
        sys.stdout.flush()
        assert json.loads(pipe.readline())["lines"] == len(LINES)
        assert pipe.readline() == b"read again\n"


@pytest.mark.parametrize("is_buffered", [True, False])
def test_a_node_reports_a_cut_line_on_a_line_of_its_own_before_it_ends(monkeypatch, is_buffered):
    monkeypatch.setattr(standard_streams, "_READER_PATIENCE", 0)
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with os.fdopen(reading, "rb") as pipe:
        with os.fdopen(writing, "w") as stdout, redirect_stdout(stdout):
            stdout.reconfigure(write_through=not is_buffered)
            monkeypatch.setattr(sys, "__stdout__", stdout)
            with standard_streams.drop_unwritable_output():
                sys.stdout.write("x" * (1 << 22) + "\nsecond\n")
                sys.stdout.flush()
                assert set(os.read(reading, 1 << 22)) == set(b"x")
        end_of_cut_line, report = pipe.read().splitlines()
    assert (end_of_cut_line, json.loads(report)["lines"]) == (b"", 2)


def test_lines_beyond_the_capacity_are_counted(monkeypatch):
    monkeypatch.setattr(output_queue, "CAPACITY", 100_000)
    monkeypatch.setattr(output_queue, "DROP_AFTER", 0)
    *kept, dropped = read_late()
    assert kept == LINES[: len(kept)]
    assert int(dropped) == len(LINES) - len(kept)


def test_a_reader_that_is_slower_than_the_writer_gets_each_line_in_writes_that_a_pipe_keeps_whole(monkeypatch):
    monkeypatch.setattr(output_queue, "CAPACITY", 10_000)
    monkeypatch.setattr(output_queue, "DROP_AFTER", HANGS)
    writes = []

    class Recorder(io.FileIO):
        def write(self, data):
            writes.append(data.decode())
            return super().write(data)

    stdout = io.TextIOWrapper(Recorder(os.devnull, "w"), "utf-8")
    with stdout, redirect_stdout(stdout), output_queue.queued_stdout(str):
        sys.stdout.writelines(LINES)
    assert "".join(writes).splitlines(keepends=True) == LINES
    assert max(map(len, writes)) <= 4096
