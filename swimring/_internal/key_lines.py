r"""Keys as ``swimring state list`` prints them, one a line, and as every command that takes a key reads them back.

A key may be any bytes, but a line has to survive a terminal, a pipe and a shell. `key_to_line` quotes a key where that
is needed, and `unquote` is its inverse.

Most keys are their own text. Any other stands in double quotes, with at least one escape: ``"tmp:1\nadmin"``,
``"\xff\x00"``. So a text with quotes but without an escape, such as ``"ada"``, is an ordinary key.
"""

import re
from typing import Final

from .platforms import quote

_ESCAPE_OF: Final = {"\n": r"\n", "\r": r"\r", "\t": r"\t", '"': r"\"", "\\": r"\\"}
_CHARACTER_OF: Final = {escape.encode(): character.encode() for character, escape in _ESCAPE_OF.items()}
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
    """Return the line of a key. With ``only_ascii``, all other characters are escaped too."""
    text = key if isinstance(key, str) else key.decode(errors="surrogateescape")
    if _is_its_own_line(text) and (text.isascii() or not only_ascii):
        return text
    parts = []
    for index, character in enumerate(text):
        is_end_space = character == " " and index in {0, len(text) - 1}  # a shell drops it
        is_leading_dash = character == "-" and index == 0  # it would make the key an option
        is_printable = character.isprintable() and (character.isascii() or not only_ascii)
        if character in _ESCAPE_OF:
            parts.append(_ESCAPE_OF[character])
        elif is_end_space or is_leading_dash or not is_printable:
            parts += [f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape")]
        else:
            parts.append(character)
    return f'"{"".join(parts)}"'


def _is_its_own_line(text: str) -> bool:
    """Return whether a command would read ``text`` back as the same key."""
    if not _JOINERS.sub("", text).isprintable() or text != text.strip():
        return False
    is_option = text.startswith("-") and not _NEGATIVE.fullmatch(text)
    return not is_option and not _QUOTED.fullmatch(text)


def key_to_json(key: str | bytes) -> str:
    """Return a key for a list in JSON: a text as it is, unless it would be read as the line of another key."""
    return key if isinstance(key, str) and not _QUOTED.fullmatch(key) else key_to_line(key)


def unquote(line: str) -> bytes:
    """Return the bytes that a line stands for."""
    raw = line.encode(errors="surrogateescape")  # as Python has decoded the arguments
    if not _QUOTED.fullmatch(line):
        return raw
    return re.sub(_ESCAPE.encode(), _unescape, raw[1:-1])


def _unescape(found: re.Match[bytes]) -> bytes:
    escape = found[0]
    if escape in _CHARACTER_OF:
        return _CHARACTER_OF[escape]
    return bytes([int(escape[2:], 16)])  # the two digits behind the backslash and the x


def shell_words(*values: str | bytes) -> str:
    """Return keys or names as the arguments of a command in a log line, which an operator pastes into a shell."""
    return " ".join(quote(key_to_line(value)) for value in values)
