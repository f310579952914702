"""Drawn classes have the values, bytes and ids that they have in earlier releases."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compatibility.conftest import RELEASES, ROOT
from tests.support.suite.tiers import all_but_first, all_but_last


def outcomes(source, seeds, *options):
    command = [sys.executable, "-P", Path(__file__).with_name("drawn_classes.py"), str(seeds), *options]
    return subprocess.check_output(command, text=True, env=os.environ | {"PYTHONPATH": str(source)}).split("seed ")[1:]


@pytest.mark.slow
@pytest.mark.parametrize("each_release", all_but_first(pytest.mark.release, ["8dc49e9e", "51d47908"]), indirect=True)
def test_drawn_classes_are_written_read_and_refused_as_in_the_release(each_release, in_a_sweep):
    seeds = 100 if in_a_sweep else 50
    released = outcomes(each_release, seeds)
    assert len(released) == seeds
    for old, new in zip(released, outcomes(ROOT, seeds), strict=True):
        assert new == old


@pytest.mark.slow
@pytest.mark.parametrize("each_release", all_but_last(pytest.mark.release, RELEASES[10:]), indirect=True)
@pytest.mark.parametrize("seeds", all_but_first(pytest.mark.release, [8, 100]))
def test_converting_classes_have_the_bytes_and_values_of_the_release_in_all_twelve_uses(each_release, seeds):
    released = outcomes(each_release, seeds, "--all-uses")
    assert len(released) == seeds
    for old, new in zip(released, outcomes(ROOT, seeds, "--all-uses"), strict=True):
        assert new == old
