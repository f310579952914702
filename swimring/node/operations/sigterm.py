"""Receives SIGTERM for a program that opens its own node, so that the node can leave in good order.

A supervisor may send the signal to the process and to its group, so it can arrive twice within a moment. By then the
program has left the block that receives it. The second one, the *echo*, would meet Python's default handler, and kill
the node in the middle of its hand-off. So the signal stays ignored for a short time after the block.
"""

import signal
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, contextmanager, suppress

import trio

from swimring._internal.signals import ECHO_WITHIN, handle_signal, not_in_forked_children


@contextmanager
def open_sigterm_receiver(nursery: trio.Nursery | None, *, is_simulated: bool) -> Iterator[AsyncIterator[int]]:
    """Receive SIGTERM in the block. For a moment more, a task of ``nursery`` keeps an echo from killing the node."""
    is_main_thread = threading.current_thread() is threading.main_thread()
    echo_would_kill = not is_simulated and is_main_thread and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    with ExitStack() as ignoring:
        if echo_would_kill:  # before the receiver, which passes an unread signal to the earlier handler
            ignoring.enter_context(_ignore_sigterm())
        with not_in_forked_children(signal.SIGTERM, trio.open_signal_receiver(signal.SIGTERM)) as signals:
            yield signals
        if echo_would_kill and nursery is not None:
            later = ExitStack()
            with suppress(RuntimeError):  # the node has left already
                nursery.start_soon(_close_after_echoes, later, name="swimring SIGTERM")
                later.push(ignoring.pop_all())


async def _close_after_echoes(ignoring: ExitStack) -> None:
    with ignoring:
        await trio.sleep(ECHO_WITHIN)


@contextmanager
def _ignore_sigterm() -> Iterator[None]:
    """Ignore the signal by a handler. Subprocesses would inherit ``SIG_IGN``."""
    has_ended = False

    def handle(number: int, _frame: object) -> None:
        if has_ended:  # a receiver of the program has outlasted the block, and has then put this handler back
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    try:
        with handle_signal(signal.SIGTERM, handle):
            yield
    finally:
        has_ended = True
