"""The bytes of values, as the previous release writes and reads them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import replace

from . import value_bytes
from .value_bytes import FORM, NINE, SHOW


def test_arguments_and_members_keep_their_bytes_and_each_release_opens_the_states_of_the_other(previous):
    today = value_bytes.report([])
    done = subprocess.run(
        [sys.executable, value_bytes.__file__],
        env={**os.environ, "PYTHONPATH": str(previous)},
        input=json.dumps([today["state"]]), capture_output=True, text=True, check=True,
    )  # fmt: skip
    released = json.loads(done.stdout)
    assert all(released[part] == today[part] for part in ("argument", "members", "state"))

    expected = replace(SHOW, seats=list(SHOW.seats))
    expected.sold = 7
    assert FORM.load(bytes.fromhex(released["state"])) == expected

    back = FORM.load(bytes.fromhex(released["written again"][0]))
    assert (back.sold, back.seats, back.points) == (7, expected.seats, expected.points)
    assert back.seats[0].since.tzinfo is back.points[0].at.tzinfo is NINE.tzinfo
