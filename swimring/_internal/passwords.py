"""Hide the password in the URL of a database."""

import re
from typing import Final

# These patterns are compiled by their first use, so that a node or command without a database starts sooner.
_AS_OPTION: Final = r"""(?is)((?:password|\bpwd)\s*=|password["']\s*:).*"""
_AFTER_USER: Final = r"""(?sx)
    ^((?:[\w+]+:/ | (?![\w+]+:/))[^:]*:)  # the scheme, if there is one, and the user
    (?:.*(?=@) | (?!\d*(?:[/?,]|\Z))[^/]*)  # up to the last @; without one, a port that is no number"""
_PGPASS: Final = r"(?s)^([^:]*:(?:\d+|\*):[^:@]*:[^:]*:).*"
"""A line of libpq's password file: host, port, database, user and password."""
_IN_TEXT: Final = r"""(?x)
    (\w:/+[^\s:/@]*:) (?!PASSWORD@|\d+/) \S+ (?=@)  # in a URL, unless it is that of an example, or a port
    | (\bpassword=) (?!\*\*\*) (?:'[^']*'|[^\s'"]+)"""


def looks_like_login(text: str) -> bool:
    """Return whether ``text`` has a password as an option, in JSON, or as a line of ``.pgpass``."""
    return bool(re.search(_AS_OPTION, text) or re.match(_PGPASS, text))


def hide_logins(text: str) -> str:
    """Return a message without the passwords of the URLs in it. Unlike `hide_password`, it keeps all other words."""
    return re.sub(_IN_TEXT, r"\1\2***", text)


def hide_password(text: str) -> str:
    """Return ``text`` without anything that may be a password, even if it is no valid URL."""
    return re.sub(_AFTER_USER, r"\1***", re.sub(_AS_OPTION, r"\1***", re.sub(_PGPASS, r"\1***", text)))
