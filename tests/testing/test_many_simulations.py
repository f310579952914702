"""A simulation leaves nothing behind that makes the next one dearer."""

import datetime
import gc

import trio

from swimring.testing import run_simulation
from swimring.testing.runtime import host_answers


def test_a_search_for_stored_clocks_finds_no_copy_that_an_earlier_simulation_has_made():
    stored = datetime.datetime.now
    counts = []
    gc.disable()
    try:
        for _ in range(2):
            host_answers._stored_methods.cache_clear()  # as after an import
            run_simulation(trio.sleep, 1, seed=0)
            counts.append(len(host_answers._found_methods))
    finally:
        gc.enable()
    assert id(stored) in host_answers._found_methods
    assert counts[0] == counts[1]
