"""The bytes of values, as the last release writes and reads them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import replace

import pytest

from . import drawn_states, value_bytes
from .conftest import RELEASES, ROOT, extract
from .value_bytes import FORM, NINE, SHOW


def test_arguments_and_members_keep_their_bytes_and_each_release_opens_the_states_of_the_other(tmp_path):
    today = value_bytes.report([])
    done = subprocess.run(
        [sys.executable, value_bytes.__file__],
        env={**os.environ, "PYTHONPATH": str(extract(RELEASES[1], tmp_path, "swimring"))},
        input=json.dumps([today["state"]]), capture_output=True, text=True, check=True,
    )  # fmt: skip
    released = json.loads(done.stdout)
    assert released["state"] != today["state"], "the program has not run with the release"
    assert (released["argument"], released["members"]) == (today["argument"], today["members"])

    expected = replace(SHOW, seats=list(SHOW.seats))
    assert FORM.load(bytes.fromhex(released["state"])) == expected

    back = FORM.load(bytes.fromhex(released["written again"][0]))
    assert (back.sold, back.seats, back.points) == (7, expected.seats, expected.points)
    assert back.seats[0].since.tzinfo is back.points[0].at.tzinfo is NINE.tzinfo


@pytest.mark.slow
@pytest.mark.costly
def test_what_the_releases_have_stored_reads_as_before_and_classes_keep_their_bytes(tmp_path, seed, in_a_sweep):
    count = 300 if in_a_sweep else 120
    seeds, stored = list(range(count * seed, count * (seed + 1))), {}
    for commit in RELEASES:
        to_read = stored if commit == RELEASES[-1] else {}
        path = os.pathsep.join(map(str, (extract(commit, tmp_path / commit, "swimring"), ROOT)))
        done = subprocess.run(
            [sys.executable, "-P", drawn_states.__file__],
            env={**os.environ, "PYTHONPATH": path},
            input=json.dumps([seeds, to_read]), capture_output=True, text=True, check=True,
        )  # fmt: skip
        released = json.loads(done.stdout)
        stored[commit] = released["written"]
    assert 10 < len(stored[RELEASES[0]]) < len(stored.pop(RELEASES[-1])) == len(seeds)
    today = drawn_states.report(seeds, stored)
    assert today["written"] == released["written"]
    assert today["read"] == released["read"]
