"""``swimring state copy``: move all durable keys to another database, or back up MongoDB."""

from functools import partial
from typing import Annotated

import trio
from cyclopts import Parameter

from swimring.admin.options.client_options import AsJson
from swimring.cli.common.output import print_json, print_text, report, show_progress
from swimring.storage.database_copy import copy_database


def copy(
    source: Annotated[str, Parameter(help="The path or URL of the storage that the nodes have used.")],
    target: Annotated[str, Parameter(help="The path or URL of an empty database.")],
    /,
    *,
    as_json: AsJson = False,
) -> None:
    """Copy the states, reminders, records and receipts of all clusters as of one moment."""

    def show(table: str, count: int) -> None:
        show_progress(f"{count:,} {table}")

    def warn(text: str) -> None:
        report(f"swimring: warning: {text}")

    try:
        counts = trio.run(partial(copy_database, source, target, on_progress=show, warn=warn))
    finally:
        show_progress("")
    if as_json:
        print_json(counts)
    else:
        parts = (f"{count:,} {table.removesuffix('s') if count == 1 else table}" for table, count in counts.items())
        print_text(f"{', '.join(parts)} copied")
