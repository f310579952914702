"""Let a simulation compare its saved states with what they load as: see `swimring.service.keys.round_trips`."""

import contextlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Final

from swimring.service.keys import round_trips

from .determinism_guard import forgetting_refusals
from .host_answers import stopped_clocks
from .virtual_clock import VirtualClock

_MOST_POSTPONED: Final = 32
"""For each annotation, only the last samples wait."""


@contextlib.contextmanager
def comparing_states(clock: VirtualClock) -> Iterator[None]:
    """Sample the saves within the block. At its end, run the postponed loads, each at the time of its save."""
    postponed: dict[str, deque[Callable[[], None]]] = defaultdict(lambda: deque(maxlen=_MOST_POSTPONED))

    def postpone(annotation: object, compare: Callable[[], None]) -> None:
        saved_at = clock.current_time()
        clocks_of_host = stopped_clocks()

        def compare_as_then() -> None:
            with clock._showing(saved_at), clocks_of_host, forgetting_refusals():  # noqa: SLF001 - no test needs it
                compare()

        postponed[repr(annotation)].append(compare_as_then)  # not every annotation has a hash

    round_trips.active.append(round_trips.RoundTrips(postpone))
    try:
        yield
    finally:
        round_trips.active.pop()
        for compare in chain(*postponed.values()):
            compare()
