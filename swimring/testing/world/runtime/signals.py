"""Signals for simulated programs: their `trio.open_signal_receiver` installs no real handler.

Nodes and the test itself keep Trio's function, and with it the signals of the real process.
"""

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Final, Self

import trio

from .task_gate import current_host

_programs: Final = trio.lowlevel.RunVar[dict[str | None, "Signals"]]("swimring_signals")


class _Receiver:
    def __init__(self, numbers: tuple[int, ...]) -> None:
        self.numbers = numbers
        self.pending: dict[int, Callable[[], object]] = {}
        """The signals that were not received yet, each with its default action."""
        self.lot = trio.lowlevel.ParkingLot()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> int:
        if self.pending:
            await trio.lowlevel.checkpoint()
        while not self.pending:
            await self.lot.park()
        number = next(iter(self.pending))
        del self.pending[number]
        return number


class Signals:
    """The open receivers of one life of a program."""

    def __init__(self) -> None:
        self._receivers: list[_Receiver] = []

    def attach(self, host: str) -> None:
        """Take the receivers that tasks of ``host`` open from now on."""
        _programs.set({**_programs.get({}), host: self})

    def send(self, number: int, default: Callable[[], object]) -> bool:
        """Pass a signal to the latest receiver for it; return whether there is one.

        As in Trio, a receiver that closes with an unread signal sends it again. Without a receiver, ``default`` runs.
        """
        for receiver in reversed(self._receivers):
            if number in receiver.numbers:
                receiver.pending[number] = default
                receiver.lot.unpark()
                return True
        return False

    @contextlib.contextmanager
    def open_receiver(self, numbers: tuple[int, ...]) -> Iterator[AsyncIterator[int]]:
        """Receive the signals ``numbers`` within the block."""
        if not numbers:
            raise TypeError("No signals were provided")
        self._receivers.append(receiver := _Receiver(numbers))
        try:
            yield receiver
        finally:
            self._receivers.remove(receiver)
            for number, default in receiver.pending.items():
                if not self.send(number, default):
                    default()


def signals_of_caller() -> Signals | None:
    """Return the signals of the program of `SimCluster.run` that calls; None for a node and for the test."""
    return _programs.get({}).get(current_host()) if trio.lowlevel.in_trio_task() else None


@contextlib.contextmanager
def simulated_signals() -> Iterator[None]:
    """Give programs simulated receivers within the block.

    The generator inside of Trio's `contextlib.contextmanager` is replaced, and not the name in Trio. That also reaches
    modules which have imported the function by name.
    """
    function: Any = trio.open_signal_receiver
    real = function.__wrapped__
    (cell,) = (cell for cell in function.__closure__ if cell.cell_contents is real)

    def open_signal_receiver(*numbers: int) -> Iterator[AsyncIterator[int]]:
        if (signals := signals_of_caller()) is None:
            yield from real(*numbers)
        else:
            with signals.open_receiver(numbers) as receiver:
                yield receiver

    cell.cell_contents = open_signal_receiver
    try:
        yield
    finally:
        cell.cell_contents = real
