"""Changes to the keyring of a running node, for the handlers in the namespace ``swimring``.

Calls may be unencrypted. So a new key is encrypted with a key that both sides have.
"""

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

import trio

from swimring.errors import ConfigError, InvalidRequest
from swimring.net import Host
from swimring.net.threads import threads_for
from swimring.security import NEW_KEY, Keyring, Opener, SealRefused, read_secret_file

_MS_PER_MINUTE: Final = 60_000
_log = logging.getLogger("swimring.node")


class Keys:
    """Lists and changes the keys in memory. `reload` and a restart read the secret file again."""

    def __init__(self, keyring: Keyring, *, cluster: str, host: Host, file: Path | None = None) -> None:
        """Change ``keyring``; ``file`` is the secret file that its keys came from, if any."""
        self._keyring = keyring
        self._file = file
        self._host = host
        self._opener = Opener(keyring, cluster=cluster)
        self.on_removal: Callable[[tuple[bytes, ...]], None] = lambda _installed: None
        """Called with the ids of the remaining keys after keys have been removed."""

    def ids(self) -> list[str]:
        """Return the ids of all keys in hex, the primary one first."""
        return [each.hex() for each in self._keyring.ids]

    async def reload(self) -> None:
        """Replace the keys by those in the secret file.

        Raises:
            ConfigError: there is no such file, or it contains something other than keys; nothing has changed.
        """
        if self._file is None:
            raise ConfigError("secret_file", None, "the keys of this node did not come from a file")
        before = set(self._keyring.ids)
        keys = await trio.to_thread.run_sync(read_secret_file, self._file, limiter=threads_for("keyring"))
        self._keyring.replace(keys)
        _log.info("keys loaded from %s: %s", self._file, ", ".join(self.ids()), extra={"event": "secret.reloaded"})
        if not before.issubset(self._keyring.ids):
            self.on_removal(self._keyring.ids)
        if before.isdisjoint(self._keyring.ids):
            _log.warning(
                "all keys were replaced: members without one of the new keys are refused",
                extra={"event": "secret.replaced"},
            )

    def install(self, sealed: bytes) -> None:
        """Add the encrypted key ``sealed``, for decryption only.

        Raises:
            InvalidRequest: it cannot be decrypted, or is no key.
        """
        try:
            box = self._opener.peek(sealed, minute=self._host.wall_ms() // _MS_PER_MINUTE, purpose=NEW_KEY)
            identity = self._keyring.install(box.plaintext)
        except (SealRefused, ConfigError) as error:
            raise InvalidRequest(f"the key cannot be installed: {error}") from error
        _log.info("key %s installed", identity.hex(), extra={"event": "secret.installed"})

    def use(self, identity: str) -> None:
        """Make that key the primary one, which encrypts.

        Raises:
            InvalidRequest: the key is not installed.
        """
        try:
            self._keyring.use(_read(identity))
        except ConfigError as error:
            raise InvalidRequest(str(error)) from error
        _log.info("key %s is the primary key", identity, extra={"event": "secret.primary"})

    def remove(self, identity: str) -> None:
        """Remove that key. An unknown key is no error, so that this can be repeated.

        Raises:
            InvalidRequest: it is the primary key.
        """
        key_id = _read(identity)
        if self._keyring.get(key_id) is None:
            return
        try:
            self._keyring.remove(key_id)
        except ConfigError as error:
            raise InvalidRequest(str(error)) from error
        _log.info("key %s removed", identity, extra={"event": "secret.removed"})
        self.on_removal(self._keyring.ids)


def _read(identity: str) -> bytes:
    try:
        return bytes.fromhex(identity)
    except ValueError as error:
        raise InvalidRequest("a key is named by the 8 hexadecimal digits that the list of keys shows") from error
