"""Distinguish the keys of ``swimring dev`` from a line of text.

A user who has just continued in the debugger may type ``p order`` for it. As keys, that would pause one node and drain
another. The first letter does not show which is meant, so keys take effect only after a pause in the typing.
"""

import re
from collections.abc import Awaitable, Callable
from typing import Final

import trio

PAUSE: Final = 0.4
PAUSE_AFTER_DEBUGGER: Final = 2.0
"""Seconds without a further character after which keys take effect."""
_KEYS: Final = re.compile(r"[1-9kdphaq]+")
_KEY_WITH_ENTER: Final = re.compile(r"[1-9]?[kdphaq]?\n")
_LONGEST: Final = 4096
"""Characters of a line that are kept. A terminal keeps as many."""


class TypedKeys:
    """Reads keys with ``read``, which waits for characters and returns none at the end of the input.

    After a debugger, text lasts until Enter however slowly it is typed, and ``q`` with Enter is a command of pdb.
    """

    def __init__(self, read: Callable[[], Awaitable[str]], *, after_debugger: bool) -> None:
        self._read = read
        self._after_debugger = after_debugger
        self._in_text = False

    def __aiter__(self) -> TypedKeys:
        return self

    async def __anext__(self) -> str:
        """Return the keys up to the next pause; none if that was text."""
        typed = await self._read_until_pause()
        if not typed:
            raise StopAsyncIteration
        if _KEYS.fullmatch(typed) and not self._in_text:
            return typed
        if _KEY_WITH_ENTER.fullmatch(typed) and not self._after_debugger:
            return typed.rstrip()
        self._in_text = self._after_debugger and not typed.endswith("\n")
        return ""

    async def _read_until_pause(self) -> str:
        typed = more = await self._read()
        while more and not more.endswith("\n"):
            more = ""
            with trio.move_on_after(PAUSE_AFTER_DEBUGGER if self._after_debugger else PAUSE):
                more = await self._read()
            typed = typed[:_LONGEST] + more
        return typed
