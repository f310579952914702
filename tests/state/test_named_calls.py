"""A key remembers each named call for a minute, also when it has no room for the answer."""

import pytest

from swimring.identity import FIRST_NAMED, CallId
from swimring.state import MAX_ANSWERS_BYTES, AnswerForgotten, CallAnswers, NoRoomForName

pytestmark = pytest.mark.slow


def named(number):
    return CallId(caller=(number * 0x9E3779B97F4A7C15 % 2**64).to_bytes(8), number=FIRST_NAMED)


def test_the_first_of_5000_writes_is_known_at_the_next_owner_until_its_minute_ends():
    answers = CallAnswers()
    for number in range(1, 5001):
        assert answers.find(named(number), now=number / 100) is None
        answers.add(named(number), b"x" * 1000, now=number / 100)
    moved = CallAnswers.read(answers.to_bytes(now=50), now=1050)
    assert moved.find(named(5000), now=1050) == b"x" * 1000
    for at in (1050, 1059.9):
        with pytest.raises(AnswerForgotten):
            moved.find(named(1), now=at)
    assert moved.find(named(5001), now=1060) is None
    assert moved.find(named(1), now=1062) is None


@pytest.mark.slow
def test_a_full_key_refuses_new_names_and_its_record_fits_into_a_copy():
    answers = CallAnswers()
    with pytest.raises(NoRoomForName):
        for number in range(1, 10_000):
            answers.find(named(number), now=number / 200)
            answers.add(named(number), b"\0", now=number / 200)
    other = CallId(caller=b"ordinary", number=1)
    assert answers.find(other, now=50) is None
    answers.add(other, bytes(MAX_ANSWERS_BYTES), now=50)  # all other answers become digests
    assert len(answers.to_bytes(now=50)) <= 2 * MAX_ANSWERS_BYTES
    with pytest.raises(AnswerForgotten):
        answers.find(named(number - 10), now=50)
