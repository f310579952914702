"""Run a command of ``swimring`` against a simulated cluster, in virtual time."""

import queue
import threading
from functools import partial

import anyio
import outcome
import pytest
import trio

from swimring.cli import main
from swimring.cli.entrypoint import INTERRUPTED
from swimring.testing import allow
from swimring.testing.world.runtime.task_gate import belonging_to


async def run_simulated(arguments, *, interrupt_after=600.0):
    """Return the exit status of a command. A command that runs for ``interrupt_after`` gets a Ctrl-C.

    A command is a plain function that starts an event loop. So it runs in a thread, and hands over what that loop would
    run. The simulation stands still whenever the thread runs, which keeps the test deterministic.
    """
    from_command, to_command = queue.Queue(), queue.Queue()

    def run_in_simulation(function, *args, **_options):
        from_command.put(partial(function, *args))
        return to_command.get().unwrap()

    def wait_for_command():
        with allow("no virtual time passes meanwhile"):
            return from_command.get()

    with pytest.MonkeyPatch.context() as patch, belonging_to("shell"):
        patch.setattr(anyio, "run", run_in_simulation)
        with allow("the simulation waits for this thread"):
            threading.Thread(target=lambda: from_command.put(outcome.capture(main, arguments)), daemon=True).start()
        while callable(work := wait_for_command()):
            with trio.move_on_after(interrupt_after) as patience:
                result = await outcome.acapture(work)
            to_command.put(outcome.Error(SystemExit(INTERRUPTED)) if patience.cancel_called else result)
    with pytest.raises(SystemExit) as ended:
        work.unwrap()
    return ended.value.code
