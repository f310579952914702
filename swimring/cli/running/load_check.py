"""The process in which ``swimring dev`` tries whether a program loads. It prints only errors."""

from __future__ import annotations

import gc
import os
import sys
import threading
from contextlib import suppress
from importlib import import_module

from swimring.cli.entrypoint import FAILED, main
from swimring.net.platforms import channel_to_parent

from .spares import SETS_WEB_VARIABLES, wait_if_spare, web_variables


def _check(target: str, *options: str) -> None:
    """Run ``swimring schema``. The option ``--web`` says that the program is likely to import FastAPI."""
    import_module("swimring.cli.app")
    import_module("swimring.cli.cluster.schema")
    gc.freeze()  # or the exit, for which a reload waits, would search all these modules for garbage
    wait_if_spare(for_web="--web" in options)
    _end_with_parent()
    nothing = os.open(os.devnull, os.O_RDWR)
    os.dup2(nothing, sys.stdin.fileno())
    os.dup2(nothing, sys.stdout.fileno())
    before = web_variables()
    sys.argv[1:] = "schema", target, "--json"  # the program may read which command imports it
    try:
        main(sys.argv[1:])
    except SystemExit as end:
        if end.code == 0 and web_variables() != before:
            raise SystemExit(SETS_WEB_VARIABLES) from None
        raise


def _end_with_parent() -> None:
    """Make this process end when its parent does, even if the import of the program never returns."""
    channel = channel_to_parent().dup()  # standard input is about to be replaced

    def wait() -> None:
        with suppress(OSError):  # on Windows, the exit of this process interrupts the wait
            with suppress(ConnectionResetError):
                channel.recv(1)
            os._exit(FAILED)

    threading.Thread(target=wait, name="swimring parent", daemon=True).start()


if __name__ == "__main__":
    _check(*sys.argv[1:])
