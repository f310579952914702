"""Keep a simulation away from the real event loops of Trio in other threads, such as that of a ``TestClient``.

A simulation replaces names of Trio, which all threads share. A real node that slept on the virtual clock would be woken
by the wrong loop, and one that drew from the seeded scheduler would change the simulation's schedule. So each
replacement acts only on the simulation's own loop.
"""

import functools
import operator
import threading
from collections.abc import Callable
from typing import Any

import trio

from .virtual_clock import VirtualClock


def is_in_other_loop() -> bool:
    """Return whether the caller's thread runs an event loop of Trio that is not simulated."""
    return trio.lowlevel.in_trio_run() and not isinstance(trio.lowlevel.current_clock(), VirtualClock)


def by_thread(name: str, *, here: Callable[..., Any], elsewhere: Callable[..., Any]) -> Any:
    """Return an object whose function ``name`` is ``here`` in the caller's thread, and ``elsewhere`` in all others.

    The choice runs no Python code, so it suits functions that the scheduler calls at every step.
    """
    functions = type("ByThread", (threading.local,), {name: staticmethod(elsewhere)})()
    setattr(functions, name, here)
    return functions


def function_by_thread[T](*, here: Callable[[], T], elsewhere: Callable[[], T]) -> Callable[[], T]:
    """Return a function without arguments that chooses as `by_thread` does, with the name of ``here``."""
    choose = functools.partial(operator.methodcaller("call"), by_thread("call", here=here, elsewhere=elsewhere))
    return functools.update_wrapper(choose, here)
