"""Form a cluster of real processes, write new keys, kill a fifth under calls, and read all keys back.

``nox -s bench -- fleet --nodes 100``. The nodes have a secret, the profile ``lan`` and five zones, and each key has one
replica. The run fails if a call fails, a key is wrong, or a running node is declared dead. It needs Linux, 40 MB for a
node, and the ports of the loopback from ``--port`` on.

The first keys connect most pairs of nodes, so they pay for thousands of TLS handshakes. The system's configuration of
OpenSSL chooses the key exchange. With P-384, a handshake takes about 12 ms of processor time.
"""

# ruff: noqa: T201 - a program that prints
import argparse
import json
import multiprocessing
import random
import secrets
import sys
import tempfile
from collections import Counter, defaultdict
from contextlib import closing, contextmanager
from pathlib import Path

import trio

from swimring import CallError
from swimring.client import connect

from . import nodes

ZONES = 5
KEYS_FOR_A_NODE = 20
DELETED_FOR_A_NODE = 3
CALLS_AT_ONCE = 64
JOINING_AT_ONCE = 10
ANSWERS_WITHIN = 60
PHASE_WITHIN = 300


class Fleet:
    """The running processes, and the logs of all."""

    def __init__(self, folder, port):
        self._folder = folder
        self._port = port
        self.seed = f"127.0.0.1:{port}"
        self.secret = folder / "secret"
        self.secret.touch(mode=0o600)
        self.secret.write_text(secrets.token_hex(32))
        self.running = {}
        self._forks = multiprocessing.get_context("forkserver")
        self._forks.set_forkserver_preload([nodes.__name__])

    def start(self, number):
        name = f"n{number}"
        options = [
            f"--name={name}",
            f"--listen=127.0.0.1:{self._port + number}",
            f"--join={self.seed}",
            f"--zone=z{number % ZONES}",
            f"--secret-file={self.secret}",
            "--profile=lan",
            "--log-format=json",
        ]
        process = self._forks.Process(target=nodes.run_node, args=(options, self._folder / f"{name}.log"))
        process.start()
        self.running[name] = process

    def kill(self, name):
        self.running.pop(name).kill()

    def close(self):
        for name in list(self.running):
            self.kill(name)

    def log_lines(self):
        return [line for log in self._folder.glob("*.log") for line in log.read_text().splitlines()]

    def accused(self, event):
        """Return the running nodes of which some node has logged ``event``, each once for an incarnation."""
        records = [json.loads(line) for line in self.log_lines() if f'"{event}"' in line and line.endswith("}")]
        return {(one["peer"], one["incarnation"]) for one in records if one["peer"] in self.running}

    def _processor_seconds(self):
        seconds = Counter()
        for name, process in self.running.items():
            nanoseconds, *_ = Path(f"/proc/{process.pid}/schedstat").read_text().split()
            seconds[name] = int(nanoseconds) / 1e9
        return seconds

    @contextmanager
    def phase(self, title):
        """Bound the time of the block, and print what it has cost."""
        began = trio.current_time()
        before = self._processor_seconds()
        with trio.fail_after(PHASE_WITHIN):
            yield
        used = (self._processor_seconds() - before).total()
        print(
            f"{title}: {trio.current_time() - began:.1f} s, {used:.1f} s of processor time; so far "
            f"{len(self.accused('member.suspect'))} false suspicions, {len(self.accused('member.dead'))} false deaths",
            flush=True,
        )


class Ledger:
    """Makes the calls, and records what each key must contain."""

    def __init__(self, mesh):
        self._mesh = mesh.within(ANSWERS_WITHIN)
        self._rng = random.Random(1)
        self._expected = defaultdict(list)
        self.failures = []
        self.slowest = 0.0

    @contextmanager
    def _calling(self, key):
        began = trio.current_time()
        try:
            yield
        except (CallError, TimeoutError, trio.TooSlowError) as error:
            self.failures.append(f"{key}: {error!r}")
        self.slowest = max(self.slowest, trio.current_time() - began)

    async def add(self, key):
        token = self._rng.getrandbits(40)
        with self._calling(key):
            await self._mesh.call(nodes.add, key, token)
            self._expected[key].append(token)

    async def delete(self, key):
        with self._calling(key):
            await self._mesh.call(nodes.delete, key)
            self._expected[key].clear()

    async def check(self, key):
        with self._calling(key):
            found = await self._mesh.call(nodes.read, key)
            if sorted(found) != sorted(self._expected[key]):
                self.failures.append(f"{key}: {found} instead of {self._expected[key]}")

    async def add_for_ten_seconds(self, keys):
        async with trio.open_nursery() as nursery:
            for key in self._rng.choices(keys, k=100):
                nursery.start_soon(self.add, key)
                await trio.sleep(0.1)


async def until(condition):
    while not condition():  # noqa: ASYNC110 - it watches other processes
        await trio.sleep(0.1)


async def measure(fleet, size, rest):
    """Return a line for each failure."""
    keys = [f"k{number}" for number in range(KEYS_FOR_A_NODE * size)]
    deleted = keys[: DELETED_FOR_A_NODE * size]
    with fleet.phase("start the first node"):
        fleet.start(0)
        await until(lambda: any("n0 in cluster" in line for line in fleet.log_lines()))
    async with connect(fleet.seed, secret_file=fleet.secret) as mesh:

        def missing_from_ring():
            return len(fleet.running) - len(mesh.ring(nodes.app.name))

        ledger = Ledger(mesh)
        with fleet.phase(f"form a cluster of {size}"):
            for number in range(1, size):
                fleet.start(number)
                await until(lambda: missing_from_ring() <= JOINING_AT_ONCE)
            await until(lambda: missing_from_ring() == 0)
        with fleet.phase("rest"):
            await trio.sleep(rest)
        with fleet.phase(f"write {len(keys)} new keys, and delete {len(deleted)}"):
            await mesh.at_once(CALLS_AT_ONCE).for_each(keys, ledger.add)
            await mesh.at_once(CALLS_AT_ONCE).for_each(deleted, ledger.delete)
        print(f"the slowest of these calls took {ledger.slowest:.1f} s")
        with fleet.phase("kill one zone under calls"):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ledger.add_for_ten_seconds, keys[len(deleted) :])
                await trio.sleep(3)
                false_deaths = fleet.accused("member.dead")
                for number in range(ZONES - 1, size, ZONES):
                    fleet.kill(f"n{number}")
                await until(lambda: missing_from_ring() >= 0)
        with fleet.phase("read all keys"):
            await mesh.at_once(CALLS_AT_ONCE).for_each(keys, ledger.check)
    false_deaths |= fleet.accused("member.dead")
    print(f"the slowest of all calls took {ledger.slowest:.1f} s")
    return [*ledger.failures, *(f"{name} was declared dead" for name, _incarnation in sorted(false_deaths))]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=100)
    parser.add_argument("--rest", type=float, default=20, help="seconds between the last join and the first write")
    parser.add_argument("--port", type=int, default=7001)
    parser.add_argument("--logs", type=Path, help="keep the logs of the nodes in this new folder")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = options.logs or Path(scratch, "logs")
        folder.mkdir()
        with closing(Fleet(folder, options.port)) as fleet:
            failures = trio.run(measure, fleet, options.nodes, options.rest)
    print(f"{len(failures)} failures", *failures[:20], sep="\n")
    sys.exit(bool(failures))


if __name__ == "__main__":
    main()
