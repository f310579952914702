"""The process in which ``swimring dev`` tries whether a program loads. It prints only errors."""

from __future__ import annotations

import gc
import os
import sys
from importlib import import_module

from swimring.cli.entrypoint import main

from .spares import wait_if_spare


def _check(target: str, *options: str) -> None:
    """Run ``swimring schema``. The option ``--web`` says that the program is likely to import FastAPI."""
    import_module("swimring.cli.app")
    import_module("swimring.cli.cluster.schema")
    gc.freeze()  # or the exit, for which a reload waits, would search all these modules for garbage
    wait_if_spare(for_web="--web" in options)
    nothing = os.open(os.devnull, os.O_RDWR)
    os.dup2(nothing, sys.stdin.fileno())
    os.dup2(nothing, sys.stdout.fileno())
    main(["schema", target, "--json"])


if __name__ == "__main__":
    _check(*sys.argv[1:])
