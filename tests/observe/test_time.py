from __future__ import annotations

from swimring import Instrument
from swimring.instrument import Instruments
from swimring.node.operations.statistics import Counters


def test_calls_are_timed_only_if_an_observer_needs_it() -> None:
    instruments = Instruments([Counters()])
    assert not instruments.timed
    instruments.add(Instrument())
    assert instruments.timed
    assert Instruments([Instrument(), Counters()]).timed
