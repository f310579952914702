"""The private names of other libraries that this process has found changed, and what it does without them."""

import logging
import sys
from typing import Final

_log = logging.getLogger("swimring.node")
_taken: Final[dict[tuple[str, str], str]] = {}
"""The text for each library and consequence. Both are constants of the source, which bounds the table."""


def note_fallback(library: str, consequence: str, *, is_logged: bool = False) -> None:
    """Remember for ``swimring doctor`` that ``library`` has changed. Warn once, unless that ``is_logged`` already."""
    if (library, consequence) in _taken:
        return
    version = getattr(sys.modules.get(library), "__version__", None)
    release = f"this release of {library}" if version is None else f"{library} {version}"
    text = f"{release} has changed a private part that swimring uses, so {consequence}"
    _taken[library, consequence] = text
    if not is_logged:
        _log.warning("%s: upgrade swimring, or use an earlier %s", text, library, extra={"event": "library.changed"})


def fallbacks_taken() -> list[str]:
    """Return a sentence for each fallback."""
    return list(_taken.values())
