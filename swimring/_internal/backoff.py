"""Exponential backoff: the pauses between the attempts at something that keeps failing."""


class Backoff:
    """Pauses that begin with ``first`` seconds, and double up to ``longest``.

    Where many members could fail at the same moment, the caller draws its wait below the pause, so that their next
    attempts spread out.
    """

    __slots__ = ("_first", "_longest", "_pause")

    def __init__(self, first: float, longest: float) -> None:
        self._first = first
        self._longest = longest
        self._pause = first

    @property
    def pause(self) -> float:
        """The seconds that `next_pause` will return."""
        return self._pause

    def next_pause(self) -> float:
        """Return the seconds to wait after this failure, and double them for the next one."""
        pause = self._pause
        self._pause = min(2 * pause, self._longest)
        return pause

    def reset(self) -> None:
        """Begin again with the first pause, because an attempt has succeeded."""
        self._pause = self._first
