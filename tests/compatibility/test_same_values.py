"""Generated converters and the codec in C give the values, bytes and ids of release 0.5, which had loops in Python."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compatibility.conftest import ROOT
from tests.support.suite.tiers import all_but_first

SEEDS = 100


def outcomes(source):
    command = [sys.executable, "-P", Path(__file__).with_name("drawn_classes.py"), str(SEEDS)]
    return subprocess.check_output(command, text=True, env=os.environ | {"PYTHONPATH": str(source)}).split("seed ")[1:]


@pytest.mark.slow
@pytest.mark.parametrize("each_release", all_but_first(pytest.mark.release, ["8dc49e9e", "51d47908"]), indirect=True)
def test_drawn_classes_are_written_read_and_refused_as_in_the_release(each_release):
    released = outcomes(each_release)
    assert len(released) == SEEDS
    for old, new in zip(released, outcomes(ROOT), strict=True):
        assert new == old
