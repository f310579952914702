"""Takes the changes of a node's certificates and of its access file, also without a signal.

Kubernetes replaces files and sends no SIGHUP. A handshake looks at the files too, but a quiet node makes none, and
would go on serving an id that the access file has revoked.
"""

from typing import Final

import trio

from swimring._internal.upkeep import Upkeep
from swimring.certificates import Certificates

CHECK_INTERVAL: Final = 5.0


async def watch_certificate_files(certificates: Certificates) -> None:
    """Read the files whenever one of them has changed, until cancelled. Unusable ones are logged, and not taken."""
    while True:
        with Upkeep(catches_up=True):
            await trio.sleep(CHECK_INTERVAL)
        certificates._take_changes()  # noqa: SLF001 - for nodes, and not for programs
