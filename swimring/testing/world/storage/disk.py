"""Simulated disks. Each machine has one disk, which survives its processes; a process uses it as its `Store`.

When a process is killed, its current operation is done or not done; earlier ones stay, because the kernel has them.
When the machine is lost, it loses some last part of the unsynced data, or all of it. A `Life` is one process on a
machine, from its start to its end. Injected faults change the behaviour of a disk, by these fields of their *verdict*:

| verdict | effect |
|---|---|
| full | writing and appending raise `StoreFull` |
| failing | any operation raises `StoreError` with that probability |
| latency | replaces the default 0.5 to 3 ms of an operation |
| torn | in a crash, an unfinished append and unsynced data survive up to any byte, with blocks of zeros |
| forgets | a killed process loses its unsynced data, as a lost machine does |
"""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Final, Protocol

import trio

from swimring.errors import StoreError, StoreFull
from swimring.net import check_content, check_file_name
from swimring.testing.world.network.packet_faults import Latency
from swimring.testing.world.runtime.simulation import dice
lazy from swimring.testing.world.network.network_core import Life, Trace

DEFAULT_LATENCY: Final = Latency(low=0.0005, high=0.003)
"""The duration of an operation on a disk without faults."""

_BLOCK: Final = 512
"""The bytes of a block, which an interrupted write stores either whole or not at all."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskVerdict:
    """The state of a disk; the table at the top of this module describes the fields."""

    full: bool = False
    failing: float = 0.0
    latency: Latency | None = None
    torn: bool = False
    forgets: bool = False

    def and_also(self, other: DiskVerdict) -> DiskVerdict:
        """Combine two verdicts: probabilities are independent, the later latency applies."""
        return DiskVerdict(
            full=self.full or other.full,
            failing=1 - (1 - self.failing) * (1 - other.failing),
            latency=other.latency or self.latency,
            torn=self.torn or other.torn,
            forgets=self.forgets or other.forgets,
        )


class DiskFault(Protocol):
    """An object that judges disks: `DiskTrouble`, or your own."""

    def judge_disk(self, host: str) -> DiskVerdict:
        """Return the verdict on the disk of ``host``; the same for the same host."""
        ...


@dataclass(frozen=True, slots=True)
class DiskTrouble:
    """One verdict for the disks of ``hosts``; None for all disks."""

    verdict: DiskVerdict
    hosts: frozenset[str] | None = None

    def judge_disk(self, host: str) -> DiskVerdict:
        """Return the verdict for the disks of these hosts."""
        return self.verdict if self.hosts is None or host in self.hosts else DiskVerdict()


@dataclass(slots=True)
class _File:
    """A file with the ``content`` that processes see. Its first ``synced`` bytes survive if ``listed`` is true."""

    content: bytearray = field(default_factory=bytearray)
    synced: int = 0
    listed: bool = False
    """Whether the directory on the disk has an entry for this file."""
    ends: list[int] = field(default_factory=list)
    """The end of each appended piece that is not synced."""

    def sync(self) -> None:
        """Write everything to the disk."""
        self.synced = len(self.content)
        self.listed = True
        self.ends.clear()

    def add(self, content: bytes) -> None:
        """Append a piece that is not synced."""
        self.content += content
        self.ends.append(len(self.content))


class SimulatedDisk:
    """The disk of one machine."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.files: dict[str, _File] = {}

    def content(self, name: str) -> bytes | None:
        """Return the content of a file, None if there is none. It takes no time: this is for invariants and tests."""
        file = self.files.get(name)
        return None if file is None else bytes(file.content)

    def wipe(self) -> None:
        """Delete all files."""
        self.files.clear()

    def append(self, name: str, content: bytes) -> None:
        """Append to a file, which is created if it does not exist."""
        self.files.setdefault(name, _File()).add(content)

    def replace(self, name: str, content: bytes) -> None:
        """Replace a file atomically and durably, as by a synced temporary file that is renamed."""
        file = self.files[name] = _File(bytearray(content))
        file.sync()

    def sync(self, name: str) -> None:
        """Write the unsynced data of a file to the disk."""
        if name in self.files:
            self.files[name].sync()

    def lose_unsynced(self, *, torn: bool) -> None:
        """Lose the machine: of the unsynced data of each file, some first part survives, or nothing."""
        for name, file in sorted(self.files.items()):
            # A file that was never synced may vanish as a whole.
            if not file.listed and self.rng.random() < 0.5:
                del self.files[name]
            elif file.ends:
                surviving = self.rng.randint(file.synced, file.ends[-1]) if torn else self._some_end(file)
                tail = bytes(file.content[file.synced : surviving])
                file.content[file.synced :] = self.tear(tail) if torn else tail
                file.sync()

    def tear(self, content: bytes) -> bytes:
        """Return ``content`` after an interrupted write of its blocks in any order: some are still zeros."""
        blocks = [content[at : at + _BLOCK] for at in range(0, len(content), _BLOCK)]
        return b"".join(block if self.rng.random() < 0.8 else bytes(len(block)) for block in blocks)

    def _some_end(self, file: _File) -> int:
        return self.rng.choice([file.synced, *file.ends])


class Disks:
    """The disks of all machines and their current faults."""

    def __init__(self, seed: int, trace: Trace) -> None:
        self._seed = seed
        self._trace = trace
        self._disks: dict[str, SimulatedDisk] = {}
        self._faults: list[DiskFault] = []

    def of(self, host: str) -> SimulatedDisk:
        """Return the disk of ``host``."""
        if host not in self._disks:
            self._disks[host] = SimulatedDisk(dice("disk", self._seed, host))
        return self._disks[host]

    def store(self, life: Life) -> SimulatedStore:
        """Open the disk of a host as the store of one of its lives."""
        return SimulatedStore(self.of(life.host), life, judge=lambda: self._judge(life.host), trace=self._trace)

    @contextmanager
    def inject(self, fault: DiskFault) -> Iterator[None]:
        """Apply ``fault`` within the block."""
        self._faults.append(fault)
        try:
            yield
        finally:
            self._faults = [known for known in self._faults if known is not fault]

    @property
    def _has_trouble(self) -> bool:
        """Whether a fault is in force."""
        return bool(self._faults)

    def _judge(self, host: str) -> DiskVerdict:
        verdict = DiskVerdict()
        for fault in self._faults:
            verdict = verdict.and_also(fault.judge_disk(host))
        return verdict


class SimulatedStore:
    """The disk of a machine as one of its processes uses it: a `swimring.service.Store`."""

    def __init__(self, disk: SimulatedDisk, life: Life, *, judge: Callable[[], DiskVerdict], trace: Trace) -> None:
        """Create a store; `Disks.store` does this."""
        self._disk = disk
        self._life = life
        self._judge = judge
        self._trace = trace
        self._lock = trio.Lock()
        # The next four describe the operation that is under way, for `abort`: the scope of its wait, its effect on the
        # disk, the file and the bytes if it appends, and whether it needs free space.
        self._scope = trio.CancelScope()
        self._pending: Callable[[], object] | None = None
        self._appending: tuple[str, bytes] | None = None
        self._grows = False
        life.opened(self)

    def __repr__(self) -> str:
        return f"<SimulatedStore of {self._life}>"

    async def read(self, name: str, /) -> bytes | None:
        """See `swimring.service.Store.read`."""
        check_file_name(name)
        return await self._operate(name, lambda: self._disk.content(name))

    async def write(self, name: str, content: bytes, /) -> None:
        """See `swimring.service.Store.write`."""
        check_content(check_file_name(name), len(content))
        await self._operate(name, lambda: self._disk.replace(name, content), changes="write", content=content)

    async def append(self, name: str, content: bytes, /) -> None:
        """See `swimring.service.Store.append`."""
        check_file_name(name)

        def add() -> None:
            file = self._disk.files.get(name)
            check_content(name, len(content) + (0 if file is None else len(file.content)))
            self._disk.append(name, content)

        await self._operate(name, add, changes="append", content=content)

    async def sync(self, name: str, /) -> None:
        """See `swimring.service.Store.sync`."""
        check_file_name(name)
        await self._operate(name, lambda: self._disk.sync(name), changes="sync")

    async def delete(self, name: str, /) -> None:
        """See `swimring.service.Store.delete`."""
        check_file_name(name)
        await self._operate(name, lambda: self._disk.files.pop(name, None), changes="delete")

    async def names(self) -> tuple[str, ...]:
        """See `swimring.service.Store.names`."""
        return await self._operate("names", lambda: tuple(sorted(self._disk.files)))

    def abort(self, *, silently: bool) -> None:
        """End with the process, or with the machine if ``silently``. The current operation is done, undone or torn."""
        rng = self._disk.rng
        verdict = self._judge()
        effect = self._pending
        appending = self._appending
        self._pending = None
        if effect is not None and not (verdict.full and self._grows):
            if appending is not None and verdict.torn:
                name, content = appending
                self._disk.append(name, self._disk.tear(content[: rng.randint(0, len(content))]))
            elif rng.random() < 0.5:
                effect()
        if silently or verdict.forgets:
            self._disk.lose_unsynced(torn=verdict.torn)
        self._scope.cancel()

    async def _operate[T](self, name: str, effect: Callable[[], T], *, changes: str = "", content: bytes = b"") -> T:
        """Wait as long as one operation takes, then apply its ``effect`` unless a fault fails it.

        ``changes`` names the operation if it changes the disk. During the wait such an operation is stored in
        ``_pending``, so that a kill (`abort`) can decide whether it still took effect.
        """
        async with self._lock:
            self._check_life()
            verdict = self._judge()
            if changes:
                self._pending = effect
                self._appending = (name, content) if changes == "append" else None
                self._grows = changes in ("write", "append")
            # The caller cannot cancel an operation that has begun. Only `abort` ends this wait early.
            with trio.CancelScope(shield=True) as self._scope:
                await trio.sleep((verdict.latency or DEFAULT_LATENCY).draw(self._disk.rng))
            if not self._life.alive:
                await trio.lowlevel.checkpoint()  # the process is being cancelled
            self._check_life()
            self._pending = None
            if verdict.failing and self._disk.rng.random() < verdict.failing:
                raise StoreError(name, "Input/output error (simulated)")
            if verdict.full and changes in ("write", "append"):
                raise StoreFull(name, "No space left on device (simulated)")
            result = effect()
            if changes:
                self._trace.record(trio.current_time(), f"{changes} {self._life.host}/{name}", content)
            return result

    def _check_life(self) -> None:
        if not self._life.alive:
            raise trio.ClosedResourceError(f"{self._life} is over")
