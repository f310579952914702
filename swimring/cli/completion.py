"""``swimring completion``: print or install the completion script of a shell."""

import os
from pathlib import Path
from typing import Annotated, Any, Final, Literal, cast

from cyclopts import App, Parameter

from swimring.admin.options.client_options import AsJson
from swimring.errors import ConfigError

from .common.output import print_json, print_text
lazy from .app import app  # `app` lists this command

type Shell = Literal["bash", "zsh", "fish"]

SHELLS: Final = ("bash", "zsh", "fish")
_WHEN_SOURCED: Final = {"zsh": "\n(( $+functions[compdef] )) && compdef _cyclopts_swimring swimring\n"}
"""Text to append for shells that find a completion function by its file name, if the script is sourced instead."""
_WITH_START_FILE: Final = {"bash", "zsh"}
"""Shells whose start-up file has to load the script. fish finds it without."""


def completion(
    shell: Annotated[str | None, Parameter(help="bash, zsh or fish. Default: the shell in the variable SHELL.")] = None,
    /,
    *,
    install: Annotated[
        bool,
        Parameter(negative="", help="Write the script to the shell's folder, and load it in .bashrc or .zshrc."),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Print or install the script.

    Raises:
        ConfigError: the shell is not supported, or the script cannot be written.
    """
    name = shell or Path(os.environ.get("SHELL", "")).name
    if name not in SHELLS:
        raise ConfigError("shell", name or None, f"use one of: {', '.join(SHELLS)}")
    known = cast("Shell", name)
    document: dict[str, Any] = {"shell": name}
    if install:
        document["file"] = file = _install(app, known)
        loaded = f", and to .{name}rc how it is loaded" if name in _WITH_START_FILE else ""
        text = f"written to {file}{loaded}: open a new shell"
    else:
        document["script"] = text = app.generate_completion(shell=known) + _WHEN_SOURCED.get(name, "")
    if as_json:
        print_json(document)
    else:
        print_text(text)


def _install(app: App, shell: Shell) -> str:
    """Write the script and return its path."""
    try:
        return str(app.install_completion(shell=shell))
    except OSError as error:
        raise ConfigError("install", error.filename, f"cannot be written: {error.strerror or error}") from error
    except RuntimeError:  # of pathlib
        allowed = f"this user has no home folder: write the output of `swimring completion {shell}` to a file"
        raise ConfigError("install", None, allowed) from None
