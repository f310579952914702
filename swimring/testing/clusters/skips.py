"""What only one kind of cluster offers. A test that asks the other kind for it is skipped, with the reason."""

from typing import Final, NoReturn

lazy import pytest  # clusters work without pytest

from .cluster_node import no_such_attribute

ONLY_SIMULATED: Final = {
    "slow": "an event loop cannot be made slow from outside",
    "weight": "the test cannot call `Node.update` in another process",
    **dict.fromkeys(["clock_drift", "drift"], "all processes share the boot clock of this machine"),
    **dict.fromkeys(["torn_writes", "forgetful_disk"], "the kernel keeps all that a process has written"),
    **dict.fromkeys(["check", "rules"], "rules are asked at every event, and processes have no moment in common"),
    **dict.fromkeys(["rows", "tables"], "the database is a real one: connect to it"),
    "run": "a program needs a host name and ports of its own: start the server, and use cluster.proxy",
}
"""The methods, arguments and kinds of faults that processes lack, with the reasons. The manual has the same table."""

_NEED_THE_RELAY: Final = frozenset(
    {
        "partition", "isolate", "one_way", "flapping", "loss", "duplication", "reordering", "corruption", "latency",
        "bandwidth", "refuse", "half_open", "inject", "freeze", "network", "proxy", "clock_skew", "skew", "full_disk",
        "failing_disk", "slow_disk", "inject_disk", "storage_away", "slow_storage", "failing_storage",
        "random_faults", "random_fault", "run_faults", "break_link",
    }
)  # fmt: skip
"""What processes offer only with ``--swimring-real-faults``, where a proxy (the relay) injects the faults."""
_PARTS_OF_SIMULATIONS: Final = frozenset(
    {
        "abort", "check_once", "clock", "database", "disagreements", "disk", "disks", "gate",
        "killed_at", "left_behind", "nothing_left", "plans", "quiet_for", "recorded_calls", "scenario", "seeds_for",
        "setup", "starts", "stop_checks", "watched",
    }
)  # fmt: skip
"""The further attributes of simulated clusters and nodes that processes lack. A test compares the classes."""
_OURS: Final = "skipped_by_swimring"


class SkipsUnsupported:
    """A class that skips a test which asks for what only simulations have, or a cluster with a relay."""

    def __getattr__(self, name: str) -> NoReturn:
        if name not in {*ONLY_SIMULATED, *_NEED_THE_RELAY, *_PARTS_OF_SIMULATIONS}:  # a typing error must not skip
            raise no_such_attribute(self, name)
        self._lack(name)

    def _lack(self, what: str) -> NoReturn:
        if what in _NEED_THE_RELAY:
            skip(f"{what} cannot be had with --swimring-real: the loopback, the disk and the clock are left alone; "
                 "use --swimring-real-faults")  # fmt: skip
        skip_on_processes(what)


def skip_on_processes(what: str, *, because: str = "") -> NoReturn:
    """Skip the running test, because processes do not offer ``what``."""
    reason = because or ONLY_SIMULATED.get(what, "only a simulated cluster has that")
    skip(f"{what} cannot be had on processes: {reason}")


def skip(reason: str) -> NoReturn:
    """Skip the running test in a way that the summary of the plugin counts."""
    error = pytest.skip.Exception(reason)
    setattr(error, _OURS, True)
    raise error


def is_our_skip(error: BaseException) -> bool:
    """Return whether `skip` has raised ``error``."""
    return hasattr(error, _OURS)
