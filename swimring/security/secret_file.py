"""Reads the secret of a cluster from a text or a file: one key a line, in hex or base64.

A secret has several keys while it is rotated. The first is the *primary* one, with which a node encrypts. No error
quotes a line, since it may be a key with a typing mistake.
"""

import base64
import binascii
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from swimring._internal.text_files import decode_text_file, read_private_file
from swimring.errors import ConfigError

from .keyring import KEY_SIZE, Keyring

_HOW_TO: Final = f"each line is one key of {KEY_SIZE} bytes in hex or base64, made by: openssl rand -hex 32"


def parse_secret(text: str, *, setting: str = "secret") -> tuple[bytes, ...]:
    """Return the keys in ``text``: one a line, hex or base64, the primary key first. Comments are skipped.

    Raises:
        ConfigError: there is no key, or a line is malformed. The error names the line and does not quote it.
    """
    keys = []
    for number, line in enumerate(text.removeprefix("\ufeff").splitlines(), start=1):
        word = line.partition("#")[0].strip()
        if word:
            keys.append(_key(word, setting=setting, number=number))
    if not keys:
        raise ConfigError(setting, "no key", _HOW_TO)
    return Keyring(keys).keys


def secret_keys(secret: bytes | str | Iterable[bytes] | None, *, setting: str = "secret") -> tuple[bytes, ...]:
    """Return the keys of a setting: one key, several with the primary one first, or the text of a secret file.

    Raises:
        ConfigError: one of them is not a key.
    """
    if secret is None:
        return ()
    if isinstance(secret, str):
        return parse_secret(secret, setting=setting)
    keys = [secret] if isinstance(secret, bytes) else list(secret)
    if str in map(type, keys):
        raise ConfigError(setting, "a list with text", "use bytes.fromhex for each key, or join the keys with newlines")
    return Keyring(keys).keys


def read_secret_file(path: str | Path, *, setting: str = "secret_file") -> tuple[bytes, ...]:
    """Return the keys in the file at ``path``. Blocks.

    Raises:
        ConfigError: the file cannot be read, all users may change it, or it holds something else than keys.
    """
    content = read_private_file(path, setting=setting, kind="a file with the secret")
    return parse_secret(decode_text_file(content, setting=setting, path=path), setting=setting)


def _key(word: str, *, setting: str, number: int) -> bytes:
    found = _from_hex(word) if len(word) == 2 * KEY_SIZE else _from_base64(word)
    if found is None or len(found) != KEY_SIZE:
        what = "no hex or base64" if found is None else f"{len(found)} bytes"
        raise ConfigError(setting, f"{what} in line {number}", _HOW_TO)
    return found


def _from_hex(word: str) -> bytes | None:
    try:
        return bytes.fromhex(word)
    except ValueError:
        return None


def _from_base64(word: str) -> bytes | None:
    try:
        return base64.b64decode(word.translate(str.maketrans("-_", "+/")), validate=True)
    except binascii.Error, ValueError:
        return None
