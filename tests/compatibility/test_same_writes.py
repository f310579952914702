"""Drawn calls of drawn models store the bytes of the previous release, and are refused with its errors."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compatibility.conftest import ROOT


def outcomes(source, seeds):
    program = Path(__file__).with_name("drawn_writes.py")
    command = [sys.executable, "-P", program, str(seeds.start), str(seeds.stop)]
    printed = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(source)}, text=True)
    return json.loads(printed)


@pytest.mark.parametrize(
    "seeds", [range(30), pytest.param(range(30, 150), marks=pytest.mark.release)], ids=["first", "further"]
)
def test_drawn_writes_are_stored_and_refused_as_in_the_release(previous, seeds, in_a_sweep):
    if in_a_sweep:
        seeds = range(4 * seeds.start, 4 * seeds.stop)
    released = outcomes(previous, seeds)
    for seed, old, new in zip(seeds, released, outcomes(ROOT, seeds), strict=True):
        assert new == old, f"seed {seed}"
    calls = [call for series in released for call in series]
    assert 0.2 < sum(refusal is not None for refusal, _ in calls) / len(calls) < 0.8
    assert len({stored for _, stored in calls}) > 2 * len(seeds)
