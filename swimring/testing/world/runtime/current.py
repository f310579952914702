"""All that one run of `run_simulation` keeps, and the one global through which replaced functions find it.

A replaced function can outlive its run (see `replacements`). So it asks here at each call, and stores no `Simulation`.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

import trio

from swimring.errors import ConfigError

from .sweep_summary import SweepSummary
from .timers import Marks
from .virtual_clock import VirtualClock
lazy from .refusals import DeterminismGuard
lazy from .sim_host import SimulatedHost
lazy from .watchdog import Watchdog


@dataclass(eq=False, slots=True, kw_only=True)
class Simulation:
    """One run. Nothing in it needs a clean-up, even if the watchdog has abandoned the tasks that have put it there."""

    seed: int
    clock: VirtualClock
    watchdog: "(Watchdog)"  # noqa: UP037 - or the class loads it
    hosts: "dict[str | None, SimulatedHost]"  # noqa: UP037 - or the class loads it
    """The machines by name; that of the test is under None."""
    marks: Marks = field(default_factory=Marks)
    """The tasks that only wait for their next round of periodic work, such as gossip."""
    counts: SweepSummary = field(default_factory=lambda: SweepSummary(runs=1))
    """The situations and faults that this run has reached."""
    setbacks: list[Callable[[], float]] = field(default_factory=list)
    """The functions of the open blocks of `setting_clocks_back`, by which a test injects a clock that goes back."""
    guard: "(DeterminismGuard | None)" = None  # noqa: UP037 - or the class loads it
    """None while the run is set up and taken down, which needs the real world."""
    at_the_end: ExitStack = field(default_factory=ExitStack)
    """Clean-ups that have to run even if the watchdog abandons their tasks, or later runs would find their changes."""


_current: Simulation | None = None
"""There cannot be two: the replaced names are global."""


@contextmanager
def as_current(simulation: Simulation) -> Iterator[None]:
    """Let the functions below return ``simulation`` within the block."""
    global _current  # noqa: PLW0603 - an audit hook and a replaced built-in get no argument
    _current = simulation
    try:
        yield
    finally:
        _current = None


def find_simulation() -> Simulation | None:
    """Return the simulation of this process. In another thread it may end at any moment, so ask only once."""
    return _current


def current_simulation() -> Simulation:
    """Return the simulation of this process.

    Raises:
        ConfigError: none is running.
    """
    if (simulation := _current) is None:
        raise ConfigError("seed", None, "outside run_simulation a seed has to be given")
    return simulation


def running_simulation() -> Simulation | None:
    """Return the simulation to which the caller's event loop belongs. A real loop in another thread has none."""
    simulation = _current
    return simulation if simulation is not None and simulation.clock is trio.lowlevel.current_clock() else None


def current_guard() -> DeterminismGuard | None:
    """Return the guard of the simulation, if one checks calls now."""
    simulation = _current
    return None if simulation is None else simulation.guard
