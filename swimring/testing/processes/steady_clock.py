"""The clock of Trio in a test on real processes."""

import trio

from swimring.net import SystemHost


class SteadyClock(trio.abc.Clock):
    """Real time that freezegun does not stop. It stops Trio's own clock, and with it each sleep and time limit."""

    def __init__(self) -> None:
        """Read the boot clock of this machine."""
        self._host = SystemHost()

    def start_clock(self) -> None:
        """Do nothing: the clock runs already."""

    def current_time(self) -> float:
        """Return the seconds since boot."""
        return self._host.boot_time()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Return the seconds until ``deadline``."""
        return deadline - self.current_time()
