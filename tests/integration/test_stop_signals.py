"""One request to stop is one drain, however many processes pass it on, and forked children can be stopped."""

import os
import re
import shutil
import signal
import sys
from contextlib import asynccontextmanager, suppress

import pytest
import trio

from tests.support.suite.hanging import HANGS
from tests.support.suite.tiers import all_but_first
from tests.support.system.processes import running, started, swimring

PROGRAM = """
import multiprocessing, os, signal, sys, time
import trio
from swimring import Request, Service, open_node

app = Service("kept")
counts = app.own_keys(int, replicas=0)

@app.on("add", once=False)
async def add(request: Request) -> int:
    counts.of(request).state += 1
    return counts.of(request).state

@app.on("add_all")
async def add_all(request: Request, nodes: int) -> int:
    await request.node.wait_ring("kept", nodes=nodes)
    return sum([await request.node.call(add, f"k{number}") for number in range(100)])

@app.on("fork")
async def fork(request: Request) -> list[int]:
    statuses = []
    for number in signal.SIGTERM, signal.SIGHUP, signal.SIGUSR2:
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[10])
        child.start()
        os.kill(child.pid, number)
        await trio.to_thread.run_sync(child.join)
        statuses.append(-child.exitcode)
    return statuses

@app.on("hang")
async def hang(request: Request) -> None:
    print("hangs in", os.getpid(), flush=True)
    await trio.sleep_forever()

async def main():
    async with open_node(app, listen="127.0.0.1:0", join=["127.0.0.1:1"]) as node:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.wait_stop_asked)
            print(await node.call(fork))
            signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
    print("has left", signal.getsignal(signal.SIGTERM).name)

if __name__ == "__main__":
    trio.run(main)
"""
AWAITS_ITS_ECHO = """
from contextlib import asynccontextmanager
import trio
from kept import app
from swimring._internal import signals

signals.ECHO_WITHIN = 300  # the test causes the echo, and may be slow
is_echo = signals.SignalEchoes.is_echo
received = []

def count(self, number, *, now):
    received.append(number)
    print("has got a signal", flush=True)
    return is_echo(self, number, now=now)

signals.SignalEchoes.is_echo = count

@app.resource
@asynccontextmanager
async def echo(node):
    yield
    while len(received) < 2:
        await trio.sleep(0.01)
    print("has got its echo", flush=True)
"""
CHILDREN = str([signal.SIGTERM.value, signal.SIGHUP.value, signal.SIGUSR2.value])
UV = ("uv", "run", "--no-project", "--offline", "--no-cache", "--python", sys.executable)


@pytest.fixture(autouse=True)
def program(tmp_path, monkeypatch):
    (tmp_path / "kept.py").write_text(PROGRAM)
    (tmp_path / "echoed.py").write_text(AWAITS_ITS_ECHO)
    monkeypatch.chdir(tmp_path)


async def call(address, *words):
    status, out, err = await swimring("call", "kept", *words, "--join", address, "--within", "60")
    assert status == 0, err
    return out.strip()


@asynccontextmanager
async def nodes(*options, workers, prefix=(), target="kept:app"):
    """Yield the command, and the address of each of its nodes by the id of its process."""
    options = (*options, "--listen", "127.0.0.1:0", "--admin", "off", "--workers", str(workers))
    async with started("run", target, *options, prefix=prefix) as command:
        while len(found := re.findall(r" at (\S+), process (\d+)", command.said)) < workers:
            await command.wait_more()
        try:
            yield command, {int(pid): address for address, pid in found}
        finally:
            if command.process.returncode is None:  # a node would outlive its killed wrapper
                for _, pid in found:
                    with suppress(ProcessLookupError):
                        os.kill(int(pid), signal.SIGKILL)


@pytest.mark.parametrize(
    ("prefix", "workers"),
    all_but_first(pytest.mark.release, [(UV, 1), (("timeout", "600"), 1), ((), 2)]),
    ids=["uv", "timeout", "2"],
)
async def test_no_key_is_lost_when_each_process_gets_one_signal(cluster, prefix, workers):
    if prefix and shutil.which(prefix[0]) is None:
        pytest.skip(f"needs {prefix[0]}")
    # Whether the echo of a Ctrl-C under `timeout` comes within its 0.1 s depends on the load of this machine.
    numbers = [signal.SIGTERM] if "timeout" in prefix else [signal.SIGTERM, signal.SIGINT]
    with trio.fail_after(2 * HANGS):
        async with running("kept:app", "--cluster", cluster, "--join", "127.0.0.1:1") as staying:
            via = await staying.wait_address()
            options = "--cluster", cluster, "--join", via
            for number in numbers:
                async with nodes(*options, workers=workers, prefix=prefix, target="echoed:app") as (parent, pids):
                    before = int(await call(via, "add_all", f"nodes={workers + 1}"))
                    for pid in pids:
                        os.kill(pid, number)
                    # The kernel would merge the two signals of a worker that has not taken its first one yet.
                    while parent.said.count("has got a signal") < workers:
                        await parent.wait_more()
                    parent.signal(number)
                    assert await parent.wait_ended() == 0, parent.said
                    assert parent.said.count("has got its echo") == workers
                assert int(await call(via, "add_all", "nodes=1")) == before + 100


async def test_the_parent_of_a_forced_worker_ends_with_130(cluster, nursery):
    with trio.fail_after(HANGS):
        async with nodes("--cluster", cluster, "--drain-within", "60", workers=2) as (parent, pids):
            nursery.start_soon(swimring, "call", "kept", "hang", "--within", "60", "--join", min(pids.values()))
            pid = int((await parent.wait_said("hangs in")).split()[-1])
            parent.signal(signal.SIGTERM)
            await parent.wait_said(" leaves")
            os.kill(pid, signal.SIGINT)
            assert await parent.wait_ended() == 130


async def test_a_forked_child_of_a_node_ends_at_a_signal(cluster):
    with trio.fail_after(HANGS):
        async with running("kept:app", "--cluster", cluster, "--join", "127.0.0.1:1") as node:
            assert await call(await node.wait_address(), "fork") == CHILDREN


async def test_a_program_with_its_own_node_survives_an_echo_and_its_children_get_signals():
    done = await trio.run_process([sys.executable, "kept.py"], capture_stdout=True)
    assert done.stdout.decode().splitlines() == [CHILDREN, "has left SIG_DFL"]


LIFESPAN = """
import trio
from fastapi import FastAPI
from kept import app, fork
from swimring.asgi import lifespan

async def main():
    async with lifespan(app, listen="127.0.0.1:0", join=["127.0.0.1:1"])(FastAPI()):
        print(await fork.function(None))

trio.run(main)
"""


async def test_a_forked_child_of_a_web_program_ends_at_a_signal():
    done = await trio.run_process([sys.executable, "-c", LIFESPAN], capture_stdout=True)
    assert done.stdout.decode().splitlines() == [CHILDREN]


IN_POOLS = """
import multiprocessing, os, trio
from concurrent.futures import ProcessPoolExecutor

def primes_below(limit):
    os.killpg(os.getpgid(os.getppid()), signal.SIGTERM)
    return limit

@app.on("count_in_executor")
async def count_in_executor(request: Request, below: int) -> int:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork"), {advice}) as pool:
        return await trio.to_thread.run_sync(pool.submit(primes_below, below).result)
"""


@pytest.mark.parametrize("handler", ["count", "count_in_executor"])
async def test_a_call_in_a_pool_of_the_manual_survives_a_sigterm_to_the_group(cluster, tmp_path, pytestconfig, handler):
    page = (pytestconfig.rootpath / "docs/howto/run-blocking-work.md").read_text()
    example = re.search(r"(?s)```python\n(.*?)```", page)[1]
    advice = re.search(r"`(initializer=.*?)`", page)[1]
    (tmp_path / "primes.py").write_text(example + IN_POOLS.format(advice=advice))
    in_own_group = sys.executable, "-c", "import os, sys; os.setsid(); os.execv(sys.argv[1], sys.argv[1:])"
    with trio.fail_after(HANGS):
        options = "--cluster", cluster, "--join", "127.0.0.1:1", "--drain-within", "60"
        async with nodes(*options, workers=1, prefix=in_own_group, target="primes:app") as (node, pids):
            answer = await swimring("call", "primes", handler, "below=7", "--join", *pids.values(), "--within", "60")
            assert answer == (0, "7\n", "")
            assert await node.wait_ended() == 0


TERMINATED_WORKER = """
import multiprocessing, os, signal
from concurrent.futures import ProcessPoolExecutor

with ProcessPoolExecutor(1, multiprocessing.get_context("fork"), {advice}) as pool:
    print(type(pool.submit(signal.raise_signal, signal.SIGTERM).exception()).__name__)
"""


async def test_the_executor_of_the_manual_can_terminate_its_workers(pytestconfig):
    """When one worker dies, an executor sends SIGTERM to the others, and waits for them without a time limit."""
    page = (pytestconfig.rootpath / "docs/howto/run-blocking-work.md").read_text()
    program = TERMINATED_WORKER.format(advice=re.search(r"`(initializer=.*?)`", page)[1])
    done = await trio.run_process([sys.executable, "-c", program], capture_stdout=True)
    assert done.stdout == b"BrokenProcessPool\n"


def test_the_unit_of_systemd_signals_only_the_main_process(pytestconfig):
    assert "KillMode=mixed" in (pytestconfig.rootpath / "examples/deploy/swimring@.service").read_text().splitlines()
