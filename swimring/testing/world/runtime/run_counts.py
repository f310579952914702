"""Count what the running simulation reaches. `sweep_summary` adds up the runs, and must not load Trio."""

from .current import find_simulation
from .killed_tasks import is_unwinding
from .sweep_summary import checked_situation


def sometimes(situation: str, condition: object = True) -> None:  # noqa: FBT002 - it reads like `assert`
    """Require that ``condition`` is true here in at least one run of a sweep. Outside of a sweep this does nothing.

    A sweep only learns of a situation when this line runs. Name one that may never be reached in the mark
    ``swimring_sometimes``, too, or as an argument of `sweep_summary`.

    Raises:
        ConfigError: ``situation`` is no text, or is empty.
    """
    checked_situation(situation)
    if (simulation := find_simulation()) is not None and not is_unwinding():
        simulation.counts.situations[situation] |= bool(condition)


def count_fault(kind: str) -> None:
    """Count a fault of the running simulation."""
    if (simulation := find_simulation()) is not None:
        simulation.counts.faults[kind] += 1


def count_repeats(calls: int) -> None:
    """Add ``calls`` to the calls that were repeated after their effect. Adding 0 turns a count of None into 0."""
    if (simulation := find_simulation()) is not None:
        simulation.counts.repeats = (simulation.counts.repeats or 0) + calls
