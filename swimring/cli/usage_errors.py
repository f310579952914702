"""Turns the errors of the command-line parser, cyclopts, into texts that say what to write instead.

People come with the habits of other tools, and type ``swimring serve`` or ``--port``. The parser only reports that it
does not know the word. The tables here map such words to swimring's own.
"""

import shlex
from difflib import get_close_matches
from typing import Final

from cyclopts import CycloptsError, UnknownCommandError, UnknownOptionError, UnusedCliTokensError

_MEANT: Final = {"serve": "run", "server": "run", "start": "run", "stop": "drain", "init": "new", "status": "members"}
_OF_OTHER_COMMANDS: Final = {
    ("run", "--reload"): "`swimring dev TARGET --reload` restarts nodes when a file changes",
    ("run", "--port"): "Write --http HOST:PORT for web clients, or --listen HOST:PORT for other nodes",
    ("run", "--host"): "Write --http HOST:PORT for web clients, or --listen HOST:PORT for other nodes",
    ("run", "--nodes"): "Write --workers N",
    ("dev", "--workers"): "Write --nodes N",
}
_SAME_WORD: Final = 0.75
"""The likeness from which a word counts as a misspelling of another."""


def explain(error: CycloptsError) -> str:
    """Return the text for an error of the parser."""
    match error:
        case UnusedCliTokensError():  # its own text is "Unused Tokens: [...]"
            return f"too many arguments: {shlex.join(error.unused_tokens or ())}; see --help"
        case UnknownCommandError():
            return _explain_command(error)
        case UnknownOptionError():
            return _explain_option(error)
        case _:
            return str(error)


def _explain_command(error: UnknownCommandError) -> str:
    """List all commands. The parser's own list ends after eight."""
    word = next(iter(error.unused_tokens or ()), "")
    commands = [name for name in error.app or () if not name.startswith("-")]
    text = f'Unknown command "{word}".'
    if meant := get_close_matches(_MEANT.get(word, word), commands, n=1):
        text += f' Did you mean "{meant[0]}"?'
    return f"{text} Available commands: {', '.join(commands)}. See --help."


def _explain_option(error: UnknownOptionError) -> str:
    command = " ".join(error.command_chain or ())
    option = (error.token.keyword or error.token.value).partition("=")[0]
    if advice := _OF_OTHER_COMMANDS.get((command, option)):
        return f"Unknown option: {option}. {advice}."
    if command in {"call", "bench"} and option.startswith("--"):
        name = option.removeprefix("--")
        known = [flag.lstrip("-") for argument in error.argument_collection for flag in argument.names]
        if not get_close_matches(name, known, cutoff=_SAME_WORD):
            return f"Unknown option: {option}. Write an argument of the handler as {name.replace('-', '_')}=VALUE."
    return str(error)
