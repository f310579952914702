"""Run ``swimring`` in processes and terminals, and read its output while it runs."""

from __future__ import annotations

import codecs
import ctypes
import json
import os
import re
import signal
import struct
import subprocess
import sys
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import trio

from tests.support.system.fork_server import run_forked, take_terminal

if sys.platform != "win32":
    import fcntl
    import pty
    import termios

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Mapping, Sequence

EXAMPLES = Path(__file__).parents[3] / "examples"
HELLO = f"{EXAMPLES / 'hello.py'}:app"
"""The program of README, as `swimring run` takes it."""
STUCK = """
import time
import trio
from swimring import Request, Service

app = Service("stuck")

@app.on("shield")
async def shield(request: Request) -> None:
    print("shielded", flush=True)
    with trio.CancelScope(shield=True):
        await trio.sleep_forever()

@app.on("block")
async def block(request: Request) -> None:
    print("blocked", flush=True)
    while True:
        time.sleep(60)
"""
"""The source of a service whose handlers do not end when they are cancelled."""
_SYS_PIDFD_OPEN = 434
_SHOWN = 5_000
"""Characters of the output of each process that a failed test shows."""


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when a process ends. Python from conda has no `os.pidfd_open`."""
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, 0)))
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


_ESCAPES = re.compile(r"\x1b(\[[0-9;?]*[a-zA-Z]|\][^\x07\x1b]*(\x07|\x1b\\)|[()][A-Z0-9])")


class Running:
    """A running command and its output so far."""

    def __init__(self, process: trio.Process) -> None:
        self.process = process
        self.said = ""
        """The whole lines of stdout and stderr. A process may write a line in pieces, as an unbuffered `print` does."""
        self.unfinished = b""
        """The output after the last whole line."""
        self._more = trio.Event()
        self._closed = trio.Event()

    async def listen(self) -> None:
        """Collect the output until the process closes it, which also ends the last line."""
        assert self.process.stdout is not None
        async for chunk in self.process.stdout:
            lines, newline, self.unfinished = (self.unfinished + chunk).rpartition(b"\n")
            self.said += (lines + newline).decode()
            self._more.set()
            self._more = trio.Event()
        self.said += self.unfinished.decode(errors="replace")  # a killed process may end within a character
        self.unfinished = b""
        self._more.set()
        self._closed.set()

    async def wait_said(self, words: str) -> str:
        """Wait until the output has ``words``; return the line."""
        return await self.wait_line(words)

    async def wait_line(self, words: str) -> str:
        """Wait until a whole line has ``words``; return the first such line."""
        while words not in (lines := self._whole_lines()):
            await self.wait_more()
        return next(line for line in lines.splitlines() if words in line)

    def _whole_lines(self) -> str:
        return self.said if self._closed.is_set() else self.said.rpartition("\n")[0]

    async def wait_more(self) -> None:
        """Wait for more output, or for its end. Fail if it has ended already.

        This does not check the exit status, since the last output of an ended process may still be in the pipe.
        """
        assert not self._closed.is_set(), f"the output has ended:\n{self.said}"
        await self._more.wait()

    async def wait_address(self) -> str:
        """Wait until the node has joined; return its HOST:PORT."""
        return address_in(await self.wait_line(" in cluster "))

    def signal(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    async def wait_ended(self) -> int:
        """Wait until the process has ended and its output was read; return the exit status."""
        status = await self.process.wait()
        await self._closed.wait()
        return status


class Terminal(Running):
    """A command in a pseudo-terminal; `said` is its output without escape codes, with an unfinished last line."""

    def __init__(self, process: trio.Process, descriptor: int) -> None:
        super().__init__(process)
        self._descriptor = descriptor
        self.raw = ""
        """The output with escape codes."""

    async def listen(self) -> None:
        decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        while True:
            await trio.lowlevel.wait_readable(self._descriptor)
            try:
                chunk = os.read(self._descriptor, 65536)
            except BlockingIOError:
                continue
            except OSError:  # the command has closed the terminal
                chunk = b""
            if not chunk:
                break
            self.raw += decoder.decode(chunk)
            self.said = _ESCAPES.sub("", self.raw).replace("\r", "")
            self._more.set()
            self._more = trio.Event()
        self._more.set()
        self._closed.set()

    async def wait_said(self, words: str) -> None:
        """Wait until the output has ``words``. A prompt or a screen ends no line, so only `wait_line` returns one."""
        while words not in self.said:
            await self.wait_more()

    async def press(self, keys: str) -> None:
        """Type ``keys``; Ctrl-C is ``\\x03``."""
        await trio.lowlevel.wait_writable(self._descriptor)
        os.write(self._descriptor, keys.encode())


@asynccontextmanager
async def running(target: str, *options: str, cwd: Path | None = None) -> AsyncIterator[Running]:
    """Run a node on a free port; the end of the block kills it."""
    async with started("run", target, "--listen", "127.0.0.1:0", *options, cwd=cwd) as node:
        yield node


@asynccontextmanager
async def three(cluster: str, target: str = HELLO) -> AsyncIterator[dict[str, Running]]:
    """Run a cluster of three nodes."""
    async with AsyncExitStack() as stack:
        first = await stack.enter_async_context(
            running(target, "--cluster", cluster, "--name", "a", "--join", "127.0.0.1:1")
        )
        address = await first.wait_address()
        nodes = {"a": first}
        for name in "bc":
            options = ("--cluster", cluster, "--name", name, "--join", address)
            nodes[name] = await stack.enter_async_context(running(target, *options))
        for name, node in nodes.items():
            await node.wait_address()
            for other in nodes.keys() - {name}:
                await node.wait_said(f"{other} alive")
        yield nodes


@asynccontextmanager
async def started(
    *arguments: str,
    cwd: Path | None = None,
    prefix: Sequence[str] = (),
    command: Sequence[str] = (sys.executable, "-m", "swimring"),
    environ: Mapping[str, str] | None = None,
) -> AsyncIterator[Running]:
    """Start ``swimring`` with these arguments; the end of the block kills it."""
    process = await trio.lowlevel.open_process(
        [*prefix, *command, *arguments],
        cwd=cwd,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=environ or environment(),
    )
    node = Running(process)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.listen)
        try:
            yield node
        except BaseException:
            output = node.said + node.unfinished.decode(errors="replace")
            sys.stderr.write(f"The output of {arguments} ended with:\n{output[-_SHOWN:]}\n")  # pytest shows it
            raise
        finally:
            with trio.CancelScope(shield=True):
                process.kill()
                await process.wait()


@asynccontextmanager
async def in_terminal(
    *arguments: str,
    cwd: Path | None = None,
    columns: int = 120,
    command: Sequence[str] = (sys.executable, "-m", "swimring"),
    environ: Mapping[str, str] | None = None,
) -> AsyncIterator[Terminal]:
    """Start ``swimring`` in a pseudo-terminal; the end of the block kills it."""
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", 40, columns, 0, 0))
    process = await trio.lowlevel.open_process(
        [*command, *arguments],
        cwd=cwd,
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        start_new_session=True,
        preexec_fn=take_terminal,  # Ctrl-C becomes a signal
        env={**(environ or environment()), "TERM": "xterm-256color"},
    )
    os.close(theirs)
    terminal = Terminal(process, ours)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(terminal.listen)
        try:
            yield terminal
        finally:
            with trio.CancelScope(shield=True):
                process.kill()
                await process.wait()
            nursery.cancel_scope.cancel()
            os.close(ours)


@contextmanager
def ring_of(target: str, options: Mapping[str, Sequence[str]], *, cluster: str) -> Iterator[str]:
    """Run nodes as `nodes_of` does; yield the line with which the last reports that it has joined."""
    with nodes_of(target, options, cluster=cluster) as nodes:
        yield list(nodes.values())[-1].line


@dataclass(frozen=True, slots=True)
class Serving:
    """A running node, for tests that are plain functions."""

    process: subprocess.Popen[str]
    line: str
    """The line with which it reports that it has joined."""

    @property
    def address(self) -> str:
        return address_in(self.line)

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Stop the process with SIGSTOP within the block."""
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)


@contextmanager
def nodes_of(target: str, options: Mapping[str, Sequence[str]], *, cluster: str) -> Iterator[dict[str, Serving]]:
    """Run a node for each name with its options; each joins the one before."""
    nodes: dict[str, Serving] = {}
    join = "127.0.0.1:1"
    with ExitStack() as stack:
        for name, more in options.items():
            command = [sys.executable, "-m", "swimring", "run", target, "--cluster", cluster, "--name", name]
            process = stack.enter_context(
                subprocess.Popen(
                    [*command, "--listen", "127.0.0.1:0", "--join", join, *more],
                    stderr=subprocess.PIPE,
                    text=True,
                    env=environment(),
                )
            )
            stack.callback(process.kill)
            assert process.stderr is not None
            line = next(line for line in process.stderr if " in cluster " in line)
            nodes[name], join = Serving(process, line), address_in(line)
        yield nodes


def address_in(line: str) -> str:
    """Return the HOST:PORT in the line with which a node reports that it has joined."""
    return line.partition(" at ")[2].partition(",")[0]


async def swimring(*arguments: str, prefix: Sequence[str] = ()) -> tuple[int, str, str]:
    """Run one command; return its exit status, stdout and stderr."""
    if prefix or not hasattr(os, "fork"):
        done = await trio.run_process(
            [*prefix, sys.executable, "-m", "swimring", *arguments],
            capture_stdout=True, capture_stderr=True, check=False, env=environment(),
        )  # fmt: skip
        status, out, err = done.returncode, done.stdout.decode(), done.stderr.decode()
    else:
        status, out, err = await run_forked(arguments, environment())
    assert "\x1b" not in out + err, "a pipe gets no colours"
    return status, out, err


async def swimring_json(*arguments: str) -> Any:
    """Run one command that has to succeed; return its JSON output."""
    status, out, err = await swimring(*arguments, "--json")
    assert status == 0, err
    return json.loads(out)


def environment() -> dict[str, str]:
    """Return the environment of this process with its module path, and without a size of the terminal."""
    inherited = {name: value for name, value in os.environ.items() if name not in {"COLUMNS", "LINES"}}
    return {**inherited, "PYTHONPATH": os.pathsep.join(path for path in sys.path if path)}
