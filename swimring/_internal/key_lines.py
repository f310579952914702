r"""Keys as ``swimring state list`` prints them, one a line, and as every command that takes a key reads them back.

Most keys are their own text. Any other stands in double quotes, with at least one escape: ``"tmp:1\nadmin"``,
``"\xff\x00"``. So a text with quotes but without an escape, such as ``"ada"``, is an ordinary key.
"""

from __future__ import annotations

import re
from typing import Final

from .platforms import quote

_NAMED: Final = {"\n": r"\n", "\r": r"\r", "\t": r"\t", '"': r"\"", "\\": r"\\"}
_UNNAMED: Final = {escape.encode(): character.encode() for character, escape in _NAMED.items()}
_ESCAPE: Final = r'\\(?:[nrt"\\]|x[0-9a-f]{2})'
_QUOTED: Final = re.compile(rf'"[^"\\]*(?:{_ESCAPE}[^"\\]*)+"')
_NEGATIVE: Final = re.compile(r"-[0-9]+(\.[0-9]+)?")
"""The command line takes such a word for a value, and any other with a leading dash for an option."""
_JOINERS: Final = re.compile("(?<=[^\\s\u200c\u200d])[\u200c\u200d]")
"""Python calls these two unprintable, but they belong to ordinary words of Persian and of Indic scripts."""


def to_key(key: bytes) -> str | bytes:
    """Return a stored key as text, unless it is not UTF-8."""
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key


def key_to_line(key: str | bytes, *, only_ascii: bool = False) -> str:
    """Return the line of a key."""
    text = key if isinstance(key, str) else key.decode(errors="surrogateescape")

    def escape(index: int, character: str) -> str:
        # Shells drop spaces at the ends of a line, and a dash at its beginning would make it an option.
        is_misread = (character == " " and index in {0, len(text) - 1}) or (character == "-" and index == 0)
        if character.isprintable() and not is_misread and (character.isascii() or not only_ascii):
            return character
        return "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape"))

    is_option = text.startswith("-") and not _NEGATIVE.fullmatch(text)
    is_plain = _JOINERS.sub("", text).isprintable() and text == text.strip() and not is_option
    if is_plain and (text.isascii() or not only_ascii) and not _QUOTED.fullmatch(text):
        return text
    return f'"{"".join(_NAMED.get(one) or escape(index, one) for index, one in enumerate(text))}"'


def key_to_json(key: str | bytes) -> str:
    """Return a key for a list in JSON: a text as it is, unless it would be read as the line of another key."""
    return key if isinstance(key, str) and not _QUOTED.fullmatch(key) else key_to_line(key)


def unquote(line: str) -> bytes:
    """Return the bytes that a line stands for."""
    raw = line.encode(errors="surrogateescape")  # as Python has decoded the arguments
    if _QUOTED.fullmatch(line):
        raw = re.sub(
            _ESCAPE.encode(), lambda found: _UNNAMED.get(found[0]) or bytes([int(found[0][2:], 16)]), raw[1:-1]
        )
    return raw


def shell_words(*values: str | bytes) -> str:
    """Return keys or names as the arguments of a command in a log line, which an operator pastes into a shell."""
    return " ".join(quote(key_to_line(value)) for value in values)
