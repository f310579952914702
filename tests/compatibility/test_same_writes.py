"""Drawn calls of drawn models store the bytes of release 0.10, and are refused with its errors.

Three differences are intended. 0.10 overlooks a model's rules if all stand behind aliases, so it gets one spelled out.
It fails a read when a stored date has passed, so no drawn rule depends on the time. And its transactions validate a
state that they delete, so there they leave that state unchanged.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compatibility.conftest import ROOT


def outcomes(source, seeds, *options):
    program = Path(__file__).with_name("drawn_writes.py")
    command = [sys.executable, "-P", program, str(seeds.start), str(seeds.stop), *options]
    return json.loads(subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(source)}))


@pytest.mark.parametrize(
    "seeds", [range(30), pytest.param(range(30, 150), marks=pytest.mark.release)], ids=["first", "further"]
)
@pytest.mark.parametrize("each_release", ["41cf08f3"], indirect=True)
def test_drawn_writes_are_stored_and_refused_as_in_the_release(each_release, seeds, in_a_sweep):
    if in_a_sweep:
        seeds = range(4 * seeds.start, 4 * seeds.stop)
    released = outcomes(each_release, seeds, "spelled-out", "deletes-unchanged")
    for seed, old, new in zip(seeds, released, outcomes(ROOT, seeds), strict=True):
        assert new == old, f"seed {seed}"
    calls = [call for series in released for call in series]
    assert 0.2 < sum(refusal is not None for refusal, _ in calls) / len(calls) < 0.8
    assert len({stored for _, stored in calls}) > 2 * len(seeds)
