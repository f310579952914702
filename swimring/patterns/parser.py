"""Parser of patterns in one line: ``greet``, ``ns:kv,cmd:put``, ``ns:kv,user:{role:admin,age:...}``.

Commas separate fields, and the first colon separates a name from its value. A value is ``true``, ``false``, ``null``, a
number, ``...`` for any value, fields in braces, or else text. Spaces around names and values are ignored. Text with a
comma, or text that looks like another value, needs the form of a mapping.
"""

import re
from collections.abc import Iterator
from typing import Final

from swimring.errors import ConfigError

_WORDS: Final[dict[str, object]] = {"true": True, "false": False, "null": None, "...": ...}
_INTEGER: Final = re.compile(r"-?(0|[1-9][0-9]{0,18})")
_FLOAT: Final = re.compile(r"-?[0-9]{1,18}\.[0-9]{1,18}")


def read(text: str) -> dict[str, object]:
    """Return the mapping that ``text`` means. Text without a colon is the value of ``cmd``.

    Raises:
        ConfigError: a field has no name or no value, a name occurs twice, or braces do not match.
    """
    text = text.strip()
    if not text:
        raise ConfigError("pattern", text, 'write a command such as "greet" or fields such as "ns:kv,cmd:put"')
    if ":" not in text and "," not in text:
        return {"cmd": text}
    return _fields(text, whole=text)


def _fields(text: str, *, whole: str) -> dict[str, object]:
    fields: dict[str, object] = {}
    for part in _split(text, whole):
        name, colon, value = (piece.strip() for piece in part.partition(":"))
        if not (name and colon and value):
            raise ConfigError("pattern", whole, f"{part.strip()!r} is not name:value")
        if name in fields:
            raise ConfigError("pattern", whole, f"the field {name!r} occurs twice")
        fields[name] = _value(value, whole)
    return fields


def _value(text: str, whole: str) -> object:
    if text.startswith("{"):
        if not text.endswith("}"):
            raise ConfigError("pattern", whole, "a brace is not closed at the end of its value")
        inner = text[1:-1].strip()
        return _fields(inner, whole=whole) if inner else {}
    if text in _WORDS:
        return _WORDS[text]
    if _INTEGER.fullmatch(text):
        return int(text)
    return float(text) if _FLOAT.fullmatch(text) else text


def _split(text: str, whole: str) -> Iterator[str]:
    """Split ``text`` at the commas outside of braces."""
    depth = start = 0
    for at, character in enumerate(text):
        if character == "{":
            depth += 1
        elif character == "}":
            depth -= 1
            if depth < 0:
                raise ConfigError("pattern", whole, "a closing brace has no opening one")
        elif character == "," and depth == 0:
            yield text[start:at]
            start = at + 1
    if depth:
        raise ConfigError("pattern", whole, "a brace is not closed")
    yield text[start:]
