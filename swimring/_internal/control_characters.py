"""Escape control characters in text of unknown origin before a terminal shows it. Pure.

A reply, the zone of a member or the message of an error may contain escape sequences that move the cursor, change what
was shown before, or type for the user, and marks that reverse the order of letters. Text that goes to a pipe or a file
is written unchanged.
"""

from typing import Final

_LAYOUT: Final = {"\n", "\t"}
_CONTROLS: Final = {
    number: f"\\x{number:02x}" for number in (*range(0x20), *range(0x7F, 0xA0)) if chr(number) not in _LAYOUT
}
_DIRECTIONS: Final = {
    number: f"\\u{number:04x}" for number in (0x061C, 0x200E, 0x200F, *range(0x202A, 0x202F), *range(0x2066, 0x206A))
}
"""Marks, embeddings, overrides and isolates of bidirectional text."""
_ESCAPES: Final = _CONTROLS | _DIRECTIONS
_LINE: Final = {ord("\n"): "\\n", ord("\t"): "\\t", 0x2028: "\\u2028", 0x2029: "\\u2029"}


def escape_control(text: str) -> str:
    """Return `text` with control characters as escapes. Line ends and tabs remain."""
    return text.translate(_ESCAPES)


def escape_json(text: str) -> str:
    """Return JSON in which control characters are escapes of JSON, so that it has the same meaning."""
    return text.translate({number: f"\\u{number:04x}" for number in _ESCAPES})


def escape_line(text: str) -> str:
    """Return `text` with control characters, line ends and tabs as escapes, so that it stays in its line or cell."""
    return text.translate(_ESCAPES | _LINE)
