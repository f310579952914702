"""The answers of a key in memory, with its hashes of sent calls, pass through a node of the previous release."""

import os
import subprocess
import sys

import pytest

from swimring._internal.call_id import SentCallId
from swimring.identity import FIRST_NAMED, CallId
from swimring.state import AnswerForgotten, CallAnswers

SERVE = """
import sys
from swimring._internal.call_id import FIRST_NAMED, CallId, SentCallId
from swimring.state import CallAnswers

now = 50.0 + float(sys.argv[1])
answers = CallAnswers.read(sys.stdin.buffer.read(), now=50.25)
assert answers.find(CallId(caller=b"answered", number=1, age=1.0), now=now) == b"kept"
answers.add(SentCallId(caller=b"released", number=1), b"", now=now)
answers.add(CallId(caller=b"flooding", number=1), bytes(65_536), now=now)
sys.stdout.buffer.write(answers.to_bytes(now=now))
"""


@pytest.mark.parametrize("seconds", [0.5, 2], ids=["at once", "later"])
def test_the_previous_release_reads_the_table_and_no_call_runs_twice_after_it(previous, tmp_path, seconds):
    answers = CallAnswers()
    answers.add(CallId(caller=b"by name ", number=FIRST_NAMED), b"", now=0)
    for index in range(5_000):
        answers.add(SentCallId(caller=b"s%7d" % index, number=1), b"\xf6", now=index / 100)
    answers.add(CallId(caller=b"answered", number=1), b"kept", now=50)
    done = subprocess.run(
        [sys.executable, "-c", SERVE, str(seconds)],
        env={**os.environ, "PYTHONPATH": str(previous)},
        cwd=tmp_path, input=answers.to_bytes(now=50), capture_output=True, check=True,
    )  # fmt: skip
    assert b"s%7d" % 0 in done.stdout
    back = CallAnswers.read(done.stdout, now=53)
    repeated = [SentCallId(caller=caller, number=1, age=5.0) for caller in (b"s%7d" % 4_999, b"released")]
    assert all(back.find(call, now=53) is not None for call in repeated)
    with pytest.raises(AnswerForgotten):
        back.find(CallId(caller=b"by name ", number=FIRST_NAMED), now=53)
    assert back.find(CallId(caller=b"new name", number=FIRST_NAMED), now=55) is None
