"""``swimring demo``."""

from __future__ import annotations

from typing import Annotated

from cyclopts import Parameter

from swimring.admin.options.client_options import AsJson
from swimring.cli.demo import run_demo


def demo(
    *,
    files: Annotated[int | None, Parameter(help="Number of files to count. Default: all.")] = None,
    keep_running: Annotated[
        bool, Parameter(negative="", help="Keep the ring running until Ctrl-C, and print commands to try on it.")
    ] = False,
    as_json: AsJson = False,
) -> int:
    """Run the demo and return its exit status."""
    return run_demo(files=files, keep_running=keep_running, as_json=as_json)
