"""``swimring call`` in a process: items, files, streams and Ctrl-C."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from typing import TYPE_CHECKING, BinaryIO

import pytest
import trio

from swimring.client import connect
from tests.support.suite.hanging import HANGS
from tests.support.system.processes import Running, environment, running, swimring

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

APP = """
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
import trio
from swimring import Channel, Request, Service

app = Service("talk")

@app.on("greet")
async def greet(request: Request, name: str) -> str:
    return f"hello {name}"

@app.on("slow", idempotent=True)
async def slow(request: Request) -> str:
    print("slow began on", request.node.name, flush=True)
    if request.node.name == "b":
        await trio.sleep_forever()
    return request.node.name

@app.on("nothing")
async def nothing(request: Request) -> None:
    pass

@app.on("count")
async def count(request: Request, up_to: int, fail: bool = False) -> AsyncIterator[dict[str, int]]:
    for number in range(up_to):
        yield {"number": number}
    if fail:
        raise ValueError("too far")

@app.on("words")
async def words(request: Request) -> AsyncIterator[str]:
    yield "one"
    yield "two words"

@app.on("for ever")
async def for_ever(request: Request) -> AsyncIterator[int]:
    try:
        yield 1
        await trio.sleep_forever()
    except trio.Cancelled:
        print("the handler was cancelled", flush=True)
        raise

@app.on("add")
async def add(channel: Channel[int, str]) -> int:
    total = 0
    async for number in channel:
        total += number
        await channel.send(f"so far {total}")
    return total

@app.on("bid")
async def bid(request: Request, zip: str, price: Decimal, at: datetime, ratio: float) -> tuple[str, float]:
    return f"{zip!r} {price!r} {at.hour}", ratio

@dataclass
class Login:
    password: str

    def __post_init__(self):
        self.password = self.password.encode().hex()

@app.on("join")
async def join(request: Request, login: Login) -> str:
    return login.password

@app.on("prices")
async def prices(channel: Channel[Decimal, str]) -> Decimal:
    return sum([price async for price in channel])

@app.on("fail")
async def fail(request: Request) -> None:
    raise RuntimeError("the order failed") from ZeroDivisionError()

@app.on("size")
async def size(request: Request) -> int:
    total = 0
    async for chunk in request.streams["file"]:
        total += len(chunk)
    return total

@app.on("shout")
async def shout(request: Request) -> None:
    async for chunk in request.streams["file"]:
        await request.streams["file"].send(chunk.upper())

@app.on("lines")
async def lines(request: Request) -> AsyncIterator[str]:
    text = b""
    async for chunk in request.streams["file"]:
        text += chunk
    for line in text.decode().splitlines():
        yield line
"""


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Running]:
    (tmp_path / "talk_app.py").write_text(APP)
    cluster = f"call-{abs(hash(str(tmp_path))) % 10**8}"
    options = ("--cluster", cluster, "--name", "a", "--join", "127.0.0.1:1")
    with trio.fail_after(HANGS):
        async with running("talk_app.py:app", *options, cwd=tmp_path) as one:
            yield one


async def call(node: Running, *arguments: str, stdin: bytes | BinaryIO | None = None) -> tuple[int, str, str]:
    arguments = "call", "talk", *arguments, "--join", await node.wait_address()
    if stdin is None:
        return await swimring(*arguments)
    command = [sys.executable, "-m", "swimring", *arguments]
    done = await trio.run_process(
        command, stdin=stdin, capture_stdout=True, capture_stderr=True, check=False, env=environment()
    )
    return done.returncode, done.stdout.decode(), done.stderr.decode()


async def test_items_are_printed_line_by_line(node: Running) -> None:
    status, out, err = await call(node, "count", "up_to=3")
    assert (status, err) == (0, "")
    assert [json.loads(line) for line in out.splitlines()] == [{"number": number} for number in range(3)]
    assert await call(node, "words") == (0, "one\ntwo words\n", "")
    assert await call(node, "words", "--json") == (0, '"one"\n"two words"\n', "")
    assert await call(node, "greet", "name=World") == (0, "hello World\n", "")
    assert await call(node, "nothing") == (0, "null\n", "")


async def test_items_before_a_failure_are_printed_before_the_error(node: Running) -> None:
    status, out, err = await call(node, "count", "up_to=2", "fail=true")
    assert (status, out.splitlines()) == (1, ['{"number": 0}', '{"number": 1}'])
    assert err.count("\n") == 1
    assert "too far" in err


async def test_lines_of_json_are_items_for_a_handler_with_a_channel(node: Running, tmp_path: Path) -> None:
    expected = (0, "so far 1\nso far 3\n3\n", "")
    assert await call(node, "add", "--file", "-", stdin=b"1\n\n2") == expected
    (tmp_path / "numbers").write_text("1\n2\n")
    assert await call(node, "add", "--file", str(tmp_path / "numbers")) == expected
    assert await call(node, "add", stdin=b"") == (0, "0\n", "")
    status, _out, err = await call(node, "add", "--file", "-", stdin=b"1\nno json\n")
    assert status == 1
    assert "line 2" in err
    assert "sent before it: 1" in err
    assert (await call(node, "add", "--file", "-", stdin=b"no json\n"))[0] == 2
    status, _out, err = await call(node, "greet", "name=x", "--file", "-", stdin=b"1\n")
    assert status == 1
    assert "it returns one value" in err


async def test_arguments_are_read_by_the_schema_also_of_another_node(node: Running, tmp_path: Path) -> None:
    arguments = ("bid", "zip=8001", "price=19.990", "at=2026-12-25T10:00:00Z", "ratio=NaN")
    expected = (0, """["'8001' Decimal('19.990') 10", "NaN"]\n""", "")
    assert await call(node, *arguments) == expected
    (tmp_path / "other_app.py").write_text("import swimring\napp = swimring.Service('other')")
    cluster = (await node.wait_said(" in cluster ")).partition(" in cluster ")[2].split()[0]
    options = ("--cluster", cluster, "--name", "b", "--expect", "2", "--join", await node.wait_address())
    async with running("other_app.py:app", *options, cwd=tmp_path) as other:
        assert await call(other, *arguments) == expected


async def test_an_argument_that_its_dataclass_may_have_to_convert_is_refused(node: Running) -> None:
    status, out, err = await call(node, "join", 'login={"password": "tulip"}')
    assert (bool(status), out) == (True, "")
    assert "a value that Login converts" in err


async def test_an_error_names_the_line_and_the_cause(node: Running) -> None:
    assert await call(node, "prices", "--file", "-", stdin=b'\xef\xbb\xbf0.1\r\n"0.2"\r\n') == (0, '"0.3"\n', "")
    for lines, text in [
        (b'1\n{"a": 1 2}', "line 2: Expecting ',' delimiter at column 9"),
        (b'1\n"cheap"', "line 2: found str 'cheap', allowed is a decimal number"),
        (b"\n1\n\n\ntrue\n\n", "line 5: found bool True, allowed is Decimal"),
    ]:
        status, _out, err = await call(node, "prices", "--file", "-", stdin=lines)
        assert status != 0
        assert text in err
    assert "RuntimeError: the order failed" in (await call(node, "fail"))[2]


async def test_files_are_sent_as_named_streams(node: Running, tmp_path: Path) -> None:
    large = bytes(range(256)) * 8192
    (tmp_path / "large").write_bytes(large)
    assert await call(node, "size", "--file", f"file={tmp_path / 'large'}") == (0, f"{len(large)}\n", "")
    assert await call(node, "size", "--file", "file=-", stdin=large) == (0, f"{len(large)}\n", "")
    assert await call(node, "shout", "--file", "file=-", stdin=b"quiet\n") == (0, "QUIET\nnull\n", "")
    result = await call(node, "shout", "--file", "file=-", "--json", stdin=b"quiet\n")
    assert result == (0, f'{{"stream": "file", "bytes": "{b"QUIET".hex()}0a"}}\nnull\n', "")
    # The first attempt, as a handler that returns a value, is refused. It must not consume standard input.
    text = "\n".join(f"line {number}" for number in range(10_000))
    status, out, err = await call(node, "lines", "--file", "file=-", stdin=text.encode())
    assert (status, out, err) == (0, f"{text}\n", "")
    with (tmp_path / "large").open("rb") as plain:
        assert await call(node, "size", "--file", "file=-", stdin=plain) == (0, f"{len(large)}\n", "")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (("--file", "file=/no/such/file"), "/no/such/file"),
        (("--file", "a=-", "--file", "b=-"), "stdin can be read once"),
        (("--file", "a=-", "--file", "a=-"), "once"),
    ],
)
async def test_a_file_that_cannot_be_sent_is_wrong_usage(options: tuple[str, ...], message: str) -> None:
    status, out, err = await swimring("call", "talk", "size", *options, "--join", "127.0.0.1:1")
    assert (status, out) == (2, "")
    assert message in err


async def test_a_file_that_cannot_be_read_is_one_line_that_names_it(node: Running) -> None:
    for given in ("file=/proc/self/mem", "/proc/self/mem"):
        status, out, err = await call(node, "size" if "=" in given else "add", "--file", given)
        assert (status, out) == (2, ""), err
        assert err.startswith("swimring: file: ")
        assert err.count("\n") == 1


@pytest.mark.parametrize("handler", ["shout", "lines"])
async def test_call_ends_without_a_traceback_when_stdout_is_closed(node: Running, tmp_path: Path, handler: str) -> None:
    (tmp_path / "large").write_bytes(b"a line\n" * 100_000)
    arguments = ["call", "talk", handler, "--file", f"file={tmp_path / 'large'}", "--join", await node.wait_address()]
    process = await trio.lowlevel.open_process(
        [sys.executable, "-m", "swimring", *arguments],
        stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment(),
    )  # fmt: skip
    assert process.stdout is not None
    assert process.stderr is not None
    assert (await process.stdout.receive_some(1)).lower() == b"a"
    await process.stdout.aclose()
    assert await process.stderr.receive_some() == b""
    assert await process.wait() == 1


@pytest.mark.parametrize("option", ["--idempotent", "--once"])
async def test_a_call_is_repeated_when_its_owner_dies_if_an_option_allows_it(
    node: Running, tmp_path: Path, option: str
) -> None:
    address = await node.wait_address()
    cluster = (await node.wait_said(" in cluster ")).partition(" in cluster ")[2].split()[0]
    options = ("--cluster", cluster, "--name", "b", "--join", address)
    async with running("talk_app.py:app", *options, cwd=tmp_path) as other:
        await other.wait_address()
        async with connect(address) as mesh:
            await mesh.wait_ring("talk", nodes=2)
            key = next(f"k{number}" for number in range(100) if mesh.lookup(f"k{number}").name == "b")
        command = [sys.executable, "-m", "swimring", "call", "talk", "slow", "--key", key, option]
        process = await trio.lowlevel.open_process(
            [*command, "--join", address], stdout=subprocess.PIPE, env=environment()
        )
        await other.wait_said("slow began on b")
        other.signal(signal.SIGKILL)
        assert process.stdout is not None
        assert await process.stdout.receive_some() == b"a\n"
        assert await process.wait() == 0


async def test_ctrl_c_cancels_the_handler(node: Running) -> None:
    command = [sys.executable, "-m", "swimring", "call", "talk", "for ever", "--join", await node.wait_address()]
    process = await trio.lowlevel.open_process(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment()
    )
    assert process.stdout is not None
    assert process.stderr is not None
    assert await process.stdout.receive_some() == b"1\n"
    process.send_signal(signal.SIGINT)
    await node.wait_said("the handler was cancelled")
    assert await process.wait() == 130
    assert await process.stderr.receive_some() == b""
