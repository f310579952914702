"""Hide the password in the URL of a database."""

import re
from typing import Final

_PASSWORD: Final = re.compile(r"(?<=:)(?!//).*(?=@)|(?<=password)\s*=.*", re.IGNORECASE | re.DOTALL)


def hide_password(text: str) -> str:
    """Return ``text`` without anything that may be a password, even if it is no valid URL."""
    return _PASSWORD.sub(lambda found: "=***" if found[0].lstrip().startswith("=") else "***", text)
