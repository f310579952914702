"""Settings of a command: flags, then the environment, then a file, then defaults."""

from .files import ConfigFile, find_file, read_file
from .options import CONFIG, PREFIX, Option, Origin, Setting, clean_variable, resolve, set_variables
from .value_parser import AUTO, OFF, Kind, parse_value

__all__ = [
    "AUTO",
    "CONFIG",
    "OFF",
    "PREFIX",
    "ConfigFile",
    "Kind",
    "Option",
    "Origin",
    "Setting",
    "clean_variable",
    "find_file",
    "parse_value",
    "read_file",
    "resolve",
    "set_variables",
]
