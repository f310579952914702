"""The setting ``log-level``: the level of the root logger unless the program's own handlers need a lower one."""

import logging


class ConsoleLevel(logging.Filter):
    """Applies ``log-level`` to swimring's handler alone, so that the root logger can keep the program's lower level."""

    def __init__(self, of_program: int) -> None:
        """Begin with the level that the program has given the root logger."""
        super().__init__()
        self.of_program = of_program
        self.chosen = of_program

    @property
    def of_root(self) -> int:
        """The lower of the two levels. The root logger needs it, or it would drop lines that a log handler wants."""
        return min(self.chosen, self.of_program)

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether the record would have passed a root logger with the chosen level."""
        if record.levelno >= get_root_level():
            return True
        logger = logging.getLogger(record.name)
        while logger.parent is not None:
            if logger.level:  # a level of its own wins over that of the root
                return True
            logger = logger.parent
        return False


def console_level() -> ConsoleLevel | None:
    """Return the filter of swimring's handler; None without one, or if the program has set another level since."""
    root = logging.getLogger()
    for handler in root.handlers:
        for log_filter in handler.filters:
            if isinstance(log_filter, ConsoleLevel) and log_filter.of_root == root.level:
                return log_filter
    return None


def get_root_level() -> int:
    """Return the level that was set last, by `set_root_level` or by the program."""
    if (console := console_level()) is not None:
        return console.chosen
    return logging.getLogger().level


def set_root_level(level: int | str) -> None:
    """Set ``log-level``."""
    root = logging.getLogger()
    console = console_level()
    root.setLevel(level)
    if console is not None:
        console.chosen = root.level
        root.setLevel(console.of_root)
