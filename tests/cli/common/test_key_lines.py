"""The lines of ``swimring state list``."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swimring.cli.common.key_lines import key_of_line, key_to_line

pytestmark = pytest.mark.slow

PIECES = st.sampled_from(
    [b'"', b"\\", b"\\n", b"\\x41", b"-", b" ", b"\n", "ë\u2028".encode(), "\u200c".encode(), b"1"]
) | st.binary(max_size=2)


@given(st.lists(PIECES, max_size=6).map(b"".join), st.booleans())
def test_any_key_is_one_line_that_is_read_back(key, only_ascii):
    for one in (key, b'"%s"' % key):
        line = key_to_line(one, only_ascii=only_ascii)
        assert key_of_line(line) == one
        assert re.sub("[\u200c\u200d]", "", line).isprintable()
        assert line.isascii() or not only_ascii
        assert line == line.strip()
        assert not line.startswith("-") or re.fullmatch(r"-[0-9.]+", line)


@pytest.mark.parametrize(
    ("key", "line"), [("-100123", None), ("می\u200cخورم", None), ("-1a", r'"\x2d1a"'), ("\u200d", r'"\xe2\x80\x8d"')]
)
def test_negative_numbers_and_words_with_joiners_are_not_quoted(key, line):
    assert key_to_line(key) == (line or key)
