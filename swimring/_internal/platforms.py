"""Differences between operating systems, and between installations of Python."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import sysconfig
from pathlib import Path

from swimring.errors import ConfigError


def is_unix() -> bool:
    """Return whether this system has the signals and processes of Unix, which Windows lacks."""
    return sys.platform != "win32" and hasattr(signal, "pthread_sigmask") and hasattr(os, "execve")


def require_unix(feature: str) -> None:
    """Raise `ConfigError` on Windows, before ``feature`` fails at the first call that is missing there."""
    if not is_unix():
        raise ConfigError("system", sys.platform, f"{feature} needs Linux, macOS or WSL")


def library_folders(*names: str) -> tuple[str, ...]:
    """Return each prefix that the file of a module can have in these folders of `sysconfig`, such as ``stdlib``.

    Links give a folder several paths: with Homebrew, `sysconfig` names a link, and modules are loaded from its target.
    The folders are resolved, and not each file, because a simulation compares paths inside of its guard of `os.lstat`.
    """
    named = {Path(sysconfig.get_path(name)) for name in names}
    if "stdlib" in names:
        named.add(Path(contextlib.__file__).parent)  # it may be a real folder with a link for each module
    resolved = {Path(os.path.realpath(folder)) for folder in named}
    searched = {Path(entry) for entry in sys.path if entry and Path(os.path.realpath(entry)) in resolved}
    return tuple(sorted(f"{folder}{os.sep}" for folder in named | resolved | searched))
