"""What calls with state cost beside commit 4d231db5 and beside Redis: ``nox -s bench -- state``, five minutes.

Each side has three nodes and a client on asyncio, in processes of their own on loopback. Redis has two replicas, each
write waits for them with ``WAIT``, and its client is redis-py with hiredis. A figure is the processor time of all
processes for one operation, over 1,000 keys: the median of rounds in which the sides take turns. It needs Linux, git, a
C compiler and ``redis-server``.
"""

# ruff: noqa: T201, TID251 - a program prints, and this one measures
from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from benchmarks.beside_release import environment
from benchmarks.key_value import install_redis_client, redis_server
from benchmarks.rpc.installation import ROOT

RELEASE = "4d231db5"
SIDES = Path(__file__).with_name("sides.py")
CHECKPOINT_PATH = Path(__file__).with_name("checkpoint_path.py")
ROWS = {
    "plain call": "plain call",
    "read": "read of an open key",
    "get": "`KeyValue.get`",
    "checkpoint": "checkpoint, no replicas",
    "once": "`once`, no replicas",
    "once, copied": "`once`, 2 replicas",
    "put": "`KeyValue.put`, 2 replicas",
    "hot key": "`once` and `pure`, one hot key, 2 replicas",
    "new key": "first write of a new key, 2 replicas",
}
AT_ONCE = (1, 100, 1_000)
BESIDE_REDIS = ("get", "put", "hot key")
SECONDS = 0.25
"""For each figure of a round, at least. With 1,000 at a time it is a second, or each task would make one call."""


def seconds_of(pid: int) -> float:
    """Return the processor time of another process, from the clock that ``clock_getcpuclockid`` would name."""
    return time.clock_gettime(~pid << 3 | 2)


class Process:
    """One of `sides`, with the swimring of ``folder``."""

    def __init__(self, stack: ExitStack, folder: Path, *arguments: str) -> None:
        self._process = subprocess.Popen(
            [sys.executable, str(SIDES), *arguments],
            env=environment(folder),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        stack.enter_context(self._process)
        stack.callback(self._process.kill)
        self.pid = self._process.pid

    def read(self):
        line = self._process.stdout.readline()
        if not line:
            sys.exit(f"`python {' '.join(self._process.args[1:])}` has ended")
        return json.loads(line)

    def ask(self, *order):
        print(json.dumps(order), file=self._process.stdin, flush=True)
        return self.read()

    def leave(self) -> float:
        """Let a node leave; return all processor time that it has taken."""
        self._process.stdin.close()
        return self.read()


class Side:
    """Servers with their client."""

    def __init__(self, client: Process, servers: list[int]) -> None:
        client.read()
        self._client, self._pids = client, [client.pid, *servers]

    def used(self) -> float:
        return sum(map(seconds_of, self._pids))

    def measure(self, name: str, at_once: int, count: int, seconds: float = 0.0) -> float:
        """Return the microseconds of one operation."""
        before = self.used()
        done = self._client.ask(name, at_once, count, seconds)
        return (self.used() - before) / done * 1e6


class Cluster(Side):
    """Three nodes of the swimring in ``folder``."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self._stack, self._folder, self._seed = stack, folder, "127.0.0.1:1"
        self._nodes: list[Process] = []
        for name in "abc":
            self._start(name)
        self.wait_until(lambda found: all(one["members"] == 3 for one in found))
        super().__init__(Process(stack, folder, "client", self._seed), [one.pid for one in self._nodes])

    def _start(self, name: str) -> float:
        """Start a node; return the processor time of its imports."""
        self._nodes.append(Process(self._stack, self._folder, "node", name, self._seed))
        imports, (address, self.codec) = self._nodes[-1].read(), self._nodes[-1].read()
        self._seed = address if name == "a" else self._seed
        return imports

    def wait_until(self, condition) -> None:
        while not condition([node.ask() for node in self._nodes]):
            time.sleep(0.25)

    def count_requests(self) -> float:
        """Return the requests between nodes for each write of a hot key, at 100 at a time."""
        before = sum(node.ask()["calls"] for node in self._nodes)
        done = self._client.ask("hot key", 100, 100, SECONDS)
        return (sum(node.ask()["calls"] for node in self._nodes) - before) / done

    def measure_moves(self, keys: int) -> tuple[float, float]:
        """Let a fourth node join and leave; return the microseconds of each for one closed key."""

        def is_settled(found) -> bool:
            return not any(one["left"] for one in found) and sum(one["copies"] for one in found) == 3 * keys

        self.wait_until(lambda found: is_settled(found) and not any(one["open"] for one in found))
        before = self.used() + self._start("d")
        self.wait_until(lambda found: found[-1]["copies"] and is_settled(found))
        joined = self.used() + seconds_of(self._nodes[-1].pid)
        of_fourth = self._nodes.pop().leave()
        self.wait_until(is_settled)
        return (joined - before) / keys * 1e6, (self.used() + of_fourth - joined) / keys * 1e6


def open_redis(stack: ExitStack) -> Side:
    install_redis_client()
    pids: list[int] = []
    port = stack.enter_context(redis_server("--repl-diskless-sync-delay", "0", pids=pids))
    for _ in range(2):
        stack.enter_context(redis_server("--replicaof", "127.0.0.1", port, "--repl-diskless-load", "swapdb", pids=pids))
    return Side(Process(stack, ROOT, "redis", port), pids)


def build_release(folder: Path) -> Path:
    """Install the release into ``folder``, with its codec in C."""
    source, archive = folder / "source", folder / "source.tar"
    subprocess.run(["git", "-C", str(ROOT), "archive", "-o", str(archive), RELEASE], check=True)
    shutil.unpack_archive(archive, source, filter="data")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", str(folder / "built")]
    subprocess.run([*pip, str(source)], check=True)
    return folder / "built"


def count_path(folder: Path) -> list[float]:
    """Return the functions and files that a checkpoint of the swimring in ``folder`` passes."""
    return json.loads(subprocess.check_output([sys.executable, str(CHECKPOINT_PATH)], env=environment(folder)))


def measure(release: Path, rows: list[str], *, rounds: int, sizes: list[int]) -> dict[tuple, list[float]]:
    """Return the figures of all rounds, by row, operations at a time, and side."""
    found: dict[tuple, list[float]] = defaultdict(list)
    with ExitStack() as stack:
        places = {"release": release, "today": ROOT}
        # New keys have clusters of their own, so that no other row pays for their number.
        growing = {side: Cluster(stack, place) for side, place in places.items()} if "new key" in rows else {}
        keys = 0
        for _ in range(rounds):
            for at_once in sizes:
                count = min(200 + 5 * at_once, 1_000)
                keys += count
                for side, cluster in growing.items():
                    found["new key", at_once, side].append(cluster.measure("new key", at_once, count))
        if rows != ["new key"]:
            sides: dict[str, Side] = {side: Cluster(stack, place) for side, place in places.items()}
            print("codec:", ", ".join(f"{side} in {cluster.codec}" for side, cluster in sides.items()), file=sys.stderr)
            if 100 in sizes and not set(BESIDE_REDIS).isdisjoint(rows):
                sides["redis"] = open_redis(stack)
            measure_calls(sides, [row for row in rows if row != "new key"], sizes, found, rounds=rounds)
            for side in places if "hot key" in rows else ():
                found["requests", 100, side].append(sides[side].count_requests())
        for side, place in places.items():
            found["path", 0, side] = count_path(place)
        for _ in range(min(rounds, 3)):
            for side, cluster in growing.items():
                for move, figure in zip(("joins", "drains"), cluster.measure_moves(keys), strict=True):
                    found[move, 0, side].append(figure)
    return found


def measure_calls(sides: dict[str, Side], rows: list[str], sizes: list[int], found, *, rounds: int) -> None:
    cells = [
        (row, at_once, side)
        for row in rows
        for at_once in sizes
        for side in sides
        if side != "redis" or (at_once == 100 and row in BESIDE_REDIS)
    ]
    for side in sides.values():
        side.measure("put", 100, 1_000)
    for row, side in dict.fromkeys((row, side) for row, _, side in cells):
        sides[side].measure(row, 100, 100 if row == "hot key" else 1_000)  # opens the keys
    for _ in range(rounds):
        for row, at_once, side in cells:
            found[row, at_once, side].append(sides[side].measure(row, at_once, at_once, max(SECONDS, at_once / 1e3)))


def show(found: dict[tuple, list[float]], rows: list[str], sizes: list[int]) -> None:
    def cell(row: str, at_once: int) -> str:
        today, release = found[row, at_once, "today"], found[row, at_once, "release"]
        return f"{median(today):,.0f} ({median(one / other for one, other in zip(today, release, strict=True)):.2f})"

    print(f"| µs, and the ratio to {RELEASE} | " + " | ".join(f"{size:,} at a time" for size in sizes) + " |")
    print("|---|" + "---:|" * len(sizes))
    for row in rows:
        print(f"| {ROWS[row]} | " + " | ".join(cell(row, size) for size in sizes) + " |")
    if "new key" in rows:
        print(f"\nFor each closed key: a node joins {cell('joins', 0)}, a node drains {cell('drains', 0)}")
    print(f"\n| count | today | {RELEASE} |\n|---|---:|---:|")
    for name, *sides in zip(
        ("functions", "files"), found["path", 0, "today"], found["path", 0, "release"], strict=True
    ):
        print(f"| {name} that a checkpoint with 2 replicas passes | {sides[0]} | {sides[1]} |")
    if "hot key" in rows:
        today, release = (found["requests", 100, side][0] for side in ("today", "release"))
        print(f"| requests between nodes for a write of the hot key, 100 at a time | {today:.2f} | {release:.2f} |")
    compared = [row for row in rows if (row, 100, "redis") in found]
    if compared:
        print("\n| µs, 100 at a time | swimring | Redis | ratio |\n|---|---:|---:|---:|")
    for row in compared:
        ours, theirs = median(found[row, 100, "today"]), median(found[row, 100, "redis"])
        print(f"| {ROWS[row]} | {ours:,.0f} | {theirs:,.0f} | {ours / theirs:.2f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", type=Path, help=f"a folder with the swimring of {RELEASE}, in place of a build")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--at-once", nargs="+", type=int, default=AT_ONCE)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        release = options.release or build_release(Path(folder))
        found = measure(release, options.rows, rounds=options.rounds, sizes=options.at_once)
    show(found, options.rows, options.at_once)


if __name__ == "__main__":
    main()
