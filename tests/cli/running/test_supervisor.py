"""The parent of ``--workers`` runs in this process, with small real processes in the place of nodes."""

import os
import signal
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
from trio.testing import wait_all_tasks_blocked
from trio_util import AsyncValue

from swimring.cli.running import dev, process_output, workers
from swimring.cli.running.fleet import open_fleet
from swimring.cli.running.release_links import ReleaseLinks
from swimring.cli.running.shutdown import open_shutdown_signals
from tests.support.suite.hanging import HANGS

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.name != "posix", reason="workers need signals")]

WORKER = """
import os, signal, sys

def step(name):
    if os.path.exists(f"fail-{name}"):
        sys.exit(1)
    if os.path.exists(name):
        os.write(1, f"at the gate {name}\\n".encode())
        open(name).read()

def leave(*_):
    step("end")
    os.write(1, b"handed off\\n")
    sys.exit(0)

if "--trial" in sys.argv:
    sys.exit(step("trial"))
step("start")
signal.signal(signal.SIGTERM, leave)
signal.signal(signal.SIGHUP, lambda *_: os.write(1, b"reloads\\n"))
os.write(0, b'{"name": "w", "address": "here", "url": null}\\n')
wakeups, waker = os.pipe()
os.set_blocking(waker, False)
signal.set_wakeup_fd(waker)  # a signal just before a blocking read would wait for that read
import select
while True:
    [ready, *_], _, _ = select.select([0, wakeups], [], [])
    if not os.read(ready, 1):
        break
    if ready == 0:
        os.write(0, b"?")
"""


class Parent(process_output.ProcessOutput):
    """The output of the parent, and its exit status."""

    def __init__(self):
        super().__init__(label_width=2)
        self.said = AsyncValue("")
        self.pids = []
        self.status = None
        self.target = "app:app"

    def print_line(self, label, line):
        self.said.value += f"{label}: {line}\n"

    def print_event(self, text, **facts):
        self.pids += [facts["pid"]] if "pid" in facts else []
        self.print_line("*", text)

    async def wait_said(self, words, times=1):
        await self.said.wait_value(lambda said: said.count(words) >= times)

    async def run(self):
        command = ["./python", "-ISc", WORKER]
        self.status = await workers._supervise(
            {"1": command, "2": command}, None, True, self, ReleaseLinks(self.target)
        )

    @asynccontextmanager
    async def running(self, *, stops=True):
        with trio.fail_after(HANGS):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.run)
                await self.wait_said("serves at", 2)
                await wait_all_tasks_blocked()
                yield
                if stops:
                    signal.raise_signal(signal.SIGTERM)


@pytest.fixture
def parent(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("python").symlink_to(sys.executable)
    return Parent()


def open_gate(name):
    """Let the process go on that waits at this named pipe. Later ones do not wait."""
    with Path(name).open("w"):
        Path(name).unlink()


async def test_a_failed_spawn_costs_no_other_worker_its_hand_off(parent, tmp_path):
    async with parent.running():
        (tmp_path / "python").unlink()
        signal.raise_signal(signal.SIGUSR2)
        await parent.wait_said("go on with the code they have")
        os.kill(parent.pids[0], signal.SIGKILL)
        await parent.wait_said("status 127: it is started again")
    assert "0: the process cannot be started" in parent.said.value
    assert (parent.status, parent.said.value.count("handed off")) == (0, 1)


async def test_a_parent_that_has_no_worker_and_can_spawn_none_ends(parent, tmp_path):
    async with parent.running(stops=False):
        (tmp_path / "python").unlink()
        for pid in parent.pids:
            os.kill(pid, signal.SIGKILL)
    assert parent.status == 1


async def test_a_parent_whose_workers_have_never_served_fails_with_them(parent, tmp_path):
    (tmp_path / "fail-start").touch()
    with trio.fail_after(HANGS):
        await parent.run()
    assert (parent.status, "started again" in parent.said.value) == (1, False)


async def test_a_worker_that_fails_at_its_start_is_tried_again_once_any_has_served(parent, tmp_path):
    async with parent.running():
        (tmp_path / "fail-start").touch()
        os.kill(parent.pids[0], signal.SIGKILL)
        await parent.wait_said("status 1: it is started again")
        (tmp_path / "fail-start").unlink()
        await parent.wait_said("serves at", 3)
    assert parent.status == 0


async def test_the_workers_drain_before_an_error_ends_their_parent(parent, monkeypatch):
    monkeypatch.setattr(ReleaseLinks, "describe_move", lambda _: 1 / 0)
    with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True):
        async with parent.running(stops=False):
            signal.raise_signal(signal.SIGUSR2)
    assert parent.said.value.count("handed off") == 2


async def test_the_nodes_of_dev_drain_before_an_error_ends_their_parent(parent, monkeypatch):
    async def fail(*_):
        await parent.wait_said("serves at", 2)
        raise ZeroDivisionError

    monkeypatch.setattr(dev._Session, "_share_terminal", fail)
    opening = open_fleet(lambda _: ["./python", "-ISc", WORKER], on_line=parent.print_line, environment=os.environ)
    with trio.fail_after(HANGS), open_shutdown_signals() as shutdown:
        with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True):
            async with opening as fleet, trio.open_nursery() as nursery:
                session = dev._Session(fleet, parent, shutdown, ["true"], {})
                session.nursery = nursery
                await session.run(2, None, None)
        assert parent.said.value.count("handed off") == 2


async def test_the_status_is_1_if_a_worker_fails_while_it_stops(parent, tmp_path):
    async with parent.running():
        (tmp_path / "fail-end").touch()
    assert parent.status == 1
    assert "worker 1 has ended, status 1" in parent.said.value


async def test_sighup_reaches_a_starting_worker_once_it_serves(parent):
    async with parent.running():
        os.mkfifo("start")
        signal.raise_signal(signal.SIGUSR2)
        await parent.wait_said("1: at the gate start")
        signal.raise_signal(signal.SIGHUP)
        await parent.wait_said("2: reloads")
        await trio.to_thread.run_sync(open_gate, "start", abandon_on_cancel=True)
        await parent.wait_said("1: reloads")
        await parent.wait_said("all workers are replaced")


async def test_each_long_wait_is_named_and_no_successor_starts_beside_the_old_process(parent, monkeypatch):
    waits = {"trial": "for the trial start", "end": "for the end of the old worker 1", "start": "for worker 1 to start"}
    async with parent.running():
        monkeypatch.setattr(process_output, "LONG_WAIT", 0)
        for gate in waits:
            os.mkfifo(gate)
        signal.raise_signal(signal.SIGUSR2)
        for count, (gate, words) in enumerate(waits.items(), 1):
            await parent.wait_said(f"at the gate {gate}")
            await parent.wait_said(words)
            assert parent.said.value.count("at the gate") == count
            open_gate(gate)
        await parent.wait_said("all workers are replaced")
    assert parent.said.value.index("1: handed off") < parent.said.value.index("1: at the gate start")
    assert "a second Ctrl-C or SIGTERM does not wait" in parent.said.value


async def test_a_drain_does_not_wait_for_a_process_whose_spawn_was_cancelled():
    async with open_fleet(lambda _: [sys.executable], on_line=print, environment={}) as fleet:
        with trio.move_on_after(0):
            await fleet.start("1")
        assert fleet.running == []


@pytest.mark.parametrize(
    ("name", "has_shell", "names_link"), [("live", True, False), ("current", False, False), ("current", True, True)]
)
async def test_a_roll_is_refused_if_it_would_start_the_release_that_a_link_has_left(
    parent, tmp_path, monkeypatch, name, has_shell, names_link
):
    link, old, new = tmp_path / name, tmp_path / "old", tmp_path / "new"
    old.mkdir()
    link.symlink_to(old)
    (old / "python").symlink_to(sys.executable)
    monkeypatch.chdir(link)
    monkeypatch.setenv("PWD", str(link) if has_shell else "/")
    if names_link:
        parent.target = f"{link}/app.py:app"
    refusal = f"{link} leads to {new}, but the workers stay in {old} until you restart this command: "
    async with parent.running():
        link.unlink()
        link.symlink_to(new)
        signal.raise_signal(signal.SIGUSR2)
        await parent.wait_said("all workers are replaced" if names_link else refusal)
    assert parent.said.value.count("serves at") == (4 if names_link else 2)
