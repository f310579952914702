"""Find and read the settings file: ``swimring.toml``, or the table ``[tool.swimring]`` of a ``pyproject.toml``."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from swimring._internal.text_files import read_toml
from swimring.errors import ConfigError

NAME: Final = "swimring.toml"
_PROJECT: Final = "pyproject.toml"


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfigFile:
    """Content of a settings file.

    Attributes:
        where: the path for messages, with the table for a ``pyproject.toml``.
        keys: the settings.
    """

    where: str
    keys: Mapping[str, Any]


def find_file(folder: Path) -> Path | None:
    """Return ``swimring.toml`` of a folder, or else its ``pyproject.toml`` if that has a table ``[tool.swimring]``."""
    own = folder / NAME
    project = folder / _PROJECT
    if own.is_file():
        return own
    if project.is_file() and "swimring" in read_toml(project, setting="config").get("tool", {}):
        return project
    return None


def read_file(path: Path) -> ConfigFile:
    """Read a settings file.

    Raises:
        ConfigError: the file cannot be read, is not TOML, or has no table with settings.
    """
    keys = read_toml(path, setting="config")
    where = str(path)
    if path.name == _PROJECT:
        keys = keys.get("tool", {}).get("swimring")
        where = f"[tool.swimring] of {path}"
    if not isinstance(keys, dict):
        raise ConfigError("config", str(path), "a table [tool.swimring] with the settings")
    return ConfigFile(where=where, keys=keys)
