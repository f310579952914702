"""The secret keys with which a client proves that it belongs to the cluster, given directly or in a file.

An operator can rotate the secret of a running cluster. A web server should follow without a restart, so a client reads
its file again before each new connection.
"""

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from swimring._internal.text_files import expand_home, read_file
from swimring.errors import ConfigError
from swimring.security import Keyring, read_secret_file, secret_keys

_log = logging.getLogger("swimring.client")


class ClientKeys:
    """The given keys, or those that a file has at the moment of each new connection.

    A node ends the connections of a key that it removes. So a client whose file has the next key by then needs no
    signal: it dials anew, and reads the file.
    """

    def __init__(self, secret: bytes | str | Sequence[bytes] | None, file: str | Path | None) -> None:
        """Read the keys.

        Raises:
            ConfigError: both are given, or the one that is given has no keys.
        """
        if secret is not None and file is not None:
            raise ConfigError("secret_file", "a file", "give the secret or a file with it, not both")
        keys = secret_keys(secret) if file is None else read_secret_file(file)
        self.keyring: Final = Keyring(keys) if keys else None
        self._file = None if file is None else expand_home(file, setting="secret_file").absolute()
        self._content: bytes | None = b""
        """The file at the last look; None if it could not be read. An error is logged only if this changes."""

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The keys, the primary one first; none for a cluster without a secret."""
        return () if self.keyring is None else self.keyring.keys

    def refresh(self) -> None:
        """Load the keys of the file, if it has changed. A file that cannot be used is logged, and changes nothing."""
        if self._file is None or self.keyring is None:
            return
        before = self._content
        self._content = None
        try:
            self._content, _ = read_file(self._file, setting="secret_file")
            if self._content != before:
                self.keyring.replace(read_secret_file(self._file))
        except ConfigError as error:
            if self._content != before:
                _log.error("%s; the client keeps the keys that it has", error, extra={"event": "secret.unusable"})
