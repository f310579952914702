"""Drawn classes have the values, bytes and ids that they have in the previous release, so that a roll keeps them."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compatibility.conftest import ROOT
from tests.support.suite.tiers import all_but_first


def outcomes(source, seeds, *options):
    command = [sys.executable, "-P", Path(__file__).with_name("drawn_classes.py"), str(seeds), *options]
    return subprocess.check_output(command, text=True, env=os.environ | {"PYTHONPATH": str(source)}).split("seed ")[1:]


@pytest.mark.slow
def test_drawn_classes_are_written_read_and_refused_as_in_the_release(previous, in_a_sweep):
    seeds = 100 if in_a_sweep else 50
    released = outcomes(previous, seeds)
    assert len(released) == seeds
    for old, new in zip(released, outcomes(ROOT, seeds), strict=True):
        assert new == old


@pytest.mark.slow
@pytest.mark.parametrize("seeds", all_but_first(pytest.mark.release, [8, 100]))
def test_converting_classes_have_the_bytes_and_values_of_the_release_in_all_twelve_uses(previous, seeds):
    released = outcomes(previous, seeds, "--all-uses")
    assert len(released) == seeds
    for old, new in zip(released, outcomes(ROOT, seeds, "--all-uses"), strict=True):
        assert new == old


@pytest.mark.slow
def test_values_with_notes_keep_their_classes_contents_and_digests_through_both_releases(previous):
    command = [sys.executable, "-P", Path(__file__).with_name("noted_values.py")]
    written = ""
    for source in ROOT, previous, ROOT:
        written = subprocess.check_output(
            command, input=written, text=True, env=os.environ | {"PYTHONPATH": str(source)}
        )
        assert written


@pytest.mark.parametrize("step", all_but_first(pytest.mark.release, [13, 1]))
def test_values_behind_generic_aliases_open_alike_after_the_upgrade_and_after_a_rollback(previous, step):
    def run(source, given):
        command = [sys.executable, "-P", Path(__file__).with_name("aliased_values.py"), str(step)]
        variables = os.environ | {"PYTHONPATH": str(source), "PYTHONHASHSEED": "0"}
        return json.loads(subprocess.check_output(command, input=json.dumps(given), text=True, env=variables))

    released = run(previous, {})
    expected = {name: text for name, text in released["own"].items() if not text.startswith("fails")}
    assert len(expected) > 3000 / step
    upgraded = run(ROOT, released["written"])
    rolled_back = run(previous, upgraded["written"])
    for opened in upgraded["given"], rolled_back["given"]:
        assert {name: (text, opened.get(name)) for name, text in expected.items() if opened.get(name) != text} == {}
