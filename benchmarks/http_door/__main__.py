"""Calls and events over HTTP: ``swimring run --http`` beside FastAPI on uvicorn.

``nox -s bench -- http_door`` needs wrk, PostgreSQL and redis-server. Each system is one server process, and they take
turns. All routes have a dependency. ``--soak MINUTES`` shows the memory of swimring under steady load instead.

The dependency checks a cookie. wrk sends the headers of a browser over 100 connections, for 1,000 keys. The peer has
one subscription to Redis for all its open pages. The time of Redis counts, that of PostgreSQL does not.

The peer's route is a plain function. In swimring the request becomes a call, with routing, admission, a deadline and
cancellation. A durable call also stores its answer.
"""

# ruff: noqa: T201, TID251 - a program that measures time, and prints
import argparse
import http.client
import os
import re
import selectors
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from statistics import median

from benchmarks.chaos.fleet import free_addresses
from benchmarks.http_door.login import COOKIE
from benchmarks.rpc.installation import ROOT, pip_install, versions
from swimring.net import raise_descriptor_limit
from tests.support.databases.postgres_server import NO_SERVER, find_programs, run_postgres

HERE = Path(__file__).parent
OURS, PEER = "swimring", "FastAPI on uvicorn"
CALLS = {"plain": "/echo/plain", "durable": "/counter/add"}
KEYS = PAGES = 1000
PATIENCE = 120.0


class System:
    """A server, and the processes whose time counts for it. That of PostgreSQL does not."""

    def __init__(self, port, *processes):
        self.port, self._processes = port, processes

    def processor_time(self):
        return sum(time.clock_gettime(~one.pid << 3 | 2) for one in self._processes)  # clock_getcpuclockid of Linux

    def memory(self):
        """Return the resident KiB."""
        pages = sum(int(Path(f"/proc/{one.pid}/statm").read_text().split()[1]) for one in self._processes)
        return pages * os.sysconf("SC_PAGE_SIZE") / 1024

    def add(self, key):
        with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE)) as connection:
            connection.request(
                "POST", f"/counter/add?key={key}", "{}", {"Content-Type": "application/json", "Cookie": COOKIE}
            )
            return int(connection.getresponse().read())

    def wait_serving(self):
        until = time.monotonic() + PATIENCE
        while time.monotonic() < until and all(one.poll() is None for one in self._processes):
            with suppress(OSError, ValueError):
                return self.add("first")
            time.sleep(0.2)
        sys.exit(f"{self._processes[-1].args} does not serve")

    def load(self, path, connections, seconds):
        """Run wrk; return the number of calls, their rate, and the µs of processor time of one."""
        command = ["wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "--timeout", "30s", "-s", HERE / "browser.lua"]
        before = self.processor_time()
        report = subprocess.check_output([*command, f"http://127.0.0.1:{self.port}{path}"], text=True)
        used = self.processor_time() - before
        assert not re.search("Non-2xx|Socket errors", report), report
        count = int(re.search(r"(\d+) requests in", report)[1])
        time.sleep(0.2)  # the calls in flight end. They were half done, on average.
        return count, float(re.search(r"Requests/sec:\s+(\S+)", report)[1]), 1e6 * used / (count + connections / 2)


@contextmanager
def running(*command, **variables):
    environment = os.environ | variables | {"PYTHONPATH": os.pathsep.join([str(ROOT), str(HERE)])}
    quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(command, env=environment, cwd=folder, **quiet) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def free_port():
    return free_addresses(1)[0].rpartition(":")[2]


def start(stack, name, database):
    port, url = free_port(), database.url(database.new_database())
    if name == PEER:
        bus = free_port()
        redis = stack.enter_context(running("redis-server", "--bind", "127.0.0.1", "--port", bus, "--save", ""))
        command = "uvicorn", "peer:web", "--port", port, "--loop", "uvloop", "--http", "httptools", "--no-access-log"
        server = running(sys.executable, "-m", *command, DATABASE=url, REDIS=f"redis://127.0.0.1:{bus}")
        return System(int(port), redis, stack.enter_context(server))
    command = "swimring", "run", "service:services", "--http", port, "--web", "service:web", "--storage", url
    alone = "--cluster", f"door{port}", "--listen", "127.0.0.1:0", "--admin", "off"
    return System(int(port), stack.enter_context(running(sys.executable, "-m", *command, *alone)))


def show(title, found, *columns):
    """Print the medians of each system. ``columns`` are formats."""
    medians = {name: [median(column) for column in zip(*rounds, strict=True)] for name, rounds in found.items()}
    print(title)
    for name, figures in medians.items():
        cells = [form.format(figure) for form, figure in zip(columns, figures, strict=True)]
        print(f"  {name:20}", *cells, flush=True)


def measure_calls(systems, rounds, seconds):
    for system in systems.values():
        with ThreadPoolExecutor(20) as clients:  # the first call of a key opens it, which is not what is measured
            list(clients.map(system.add, [f"k{number}" for number in range(1, KEYS + 1)]))
    for kind, path in CALLS.items():
        found = defaultdict(list)
        for _ in range(rounds):
            for name, system in systems.items():
                found[name].append(system.load(path, 100, seconds)[1:])
        show(f"{kind} calls, 100 connections", found, "{:7,.0f} a second,", "{:6,.0f} µs of processor time")


def open_page(system):
    """Return the socket of a stream whose first event has come."""
    request = f"GET /counter/watch?key=live HTTP/1.1\r\nHost: localhost\r\nCookie: {COOKIE}\r\n\r\n".encode()
    while True:
        page, received = socket.create_connection(("127.0.0.1", system.port), PATIENCE), b""
        page.sendall(request)
        while more := page.recv(65536):
            if b"data: " in (received := received + more):
                return page
        page.close()  # on a busy machine the server's idle timer can come first. A browser tries again, too.


def wait_all(pages, count):
    """Read until each page has the event with ``count``."""
    event, left, until = b"data: %d\n" % count, set(pages.get_map()), time.monotonic() + PATIENCE
    while left:
        assert time.monotonic() < until, f"{len(left)} pages lack {event}"
        for page, _ in pages.select(1):
            page.data.extend(received := page.fileobj.recv(65536))
            assert received, f"the server has closed a stream after {page.data}"
            if event in page.data:
                page.data.clear()
                left.discard(page.fd)


def measure_events(stack, systems, rounds):
    pages, memory, found = {}, {}, defaultdict(list)
    for name, system in systems.items():
        pages[name], before = selectors.DefaultSelector(), system.memory()
        for _ in range(PAGES):
            pages[name].register(stack.enter_context(open_page(system)), selectors.EVENT_READ, bytearray())
        memory[name] = (system.memory() - before) / PAGES
    for _ in range(3 * rounds):
        for name, system in systems.items():
            before, began = system.processor_time(), time.perf_counter()
            wait_all(pages[name], system.add("live"))
            took = time.perf_counter() - began
            time.sleep(0.2)  # what follows an event counts, too
            found[name].append((memory[name], 1e3 * took, 1e3 * (system.processor_time() - before)))
    columns = "{:4.0f} KiB a page,", "all have it after {:5.0f} ms,", "{:5.0f} ms of processor time"
    show(f"one event for {PAGES:,} pages", found, *columns)


def soak(system, minutes):
    """Print the memory under calls that leave cyclic garbage, and fail if it grows."""
    samples, calls = [], 0
    while len(samples) < max(4, 6 * minutes):
        calls += sum(system.load(path, 100, 5)[0] for path in ("/echo/litter", CALLS["plain"]))
        samples.append(system.memory() / 1024)
        print(f"{10 * len(samples):5} s {calls:10,} calls {samples[-1]:6.0f} MiB", flush=True)
    early, late = max(samples[: len(samples) // 2]), max(samples[len(samples) // 2 :])
    print(f"at most {early:.0f} MiB in the first half, and {late:.0f} MiB in the second")
    sys.exit(late > 1.25 * early)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=2, help="of each run of wrk; a busy machine needs 15 or more")
    parser.add_argument("--soak", type=float, metavar="MINUTES")
    options = parser.parse_args()
    if find_programs() is None:
        sys.exit(NO_SERVER)
    if missing := [name for name in ("wrk", "redis-server") if shutil.which(name) is None]:
        sys.exit(f"not installed: apt-get install {' '.join(missing)}")
    if reason := pip_install(uvicorn="uvicorn", uvloop="uvloop", asyncpg="asyncpg", redis="redis", hiredis="hiredis"):
        sys.exit(f"the peer cannot be installed: {reason}")
    raise_descriptor_limit()
    with ExitStack() as stack:
        database = stack.enter_context(run_postgres())
        systems = {name: start(stack, name, database) for name in ([OURS] if options.soak else [OURS, PEER])}
        for system in systems.values():
            system.wait_serving()
        if options.soak:
            soak(systems[OURS], options.soak)
        measure_calls(systems, options.rounds, options.seconds)
        measure_events(stack, systems, options.rounds)
    print(versions("fastapi", "uvicorn", "asyncpg"))


if __name__ == "__main__":
    main()
