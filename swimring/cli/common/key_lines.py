"""Keys in the arguments and the output of commands. `swimring._internal.key_lines` defines their lines."""

from swimring._internal.key_lines import key_to_json, key_to_line, to_key, unquote
from swimring.identity import key_bytes

__all__ = ["count_keys", "key_of_line", "key_to_json", "key_to_line", "read_key"]


def key_of_line(line: str) -> bytes:
    """Return the key that a line stands for.

    Raises:
        ConfigError: it is too long for a key.
    """
    return key_bytes(unquote(line))


def read_key(line: str) -> str | bytes:
    """Return the key of a line as programs name it: as text, unless it is no UTF-8. Raises as `key_of_line`."""
    return to_key(key_of_line(line))


def count_keys(count: int) -> str:
    """Return a number of keys in words."""
    return f"{count:,} key{'s' * (count != 1)}"
