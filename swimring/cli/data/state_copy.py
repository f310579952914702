"""``swimring state copy``: move all durable keys to another database, while no node runs."""

from __future__ import annotations

from typing import Annotated

import trio
from cyclopts import Parameter

from swimring.admin.options.client_options import AsJson
from swimring.cli.common.output import print_json, print_text
from swimring.storage.database_copy import copy_database


def copy(
    source: Annotated[str, Parameter(help="The path or URL of the storage that the nodes have used.")],
    target: Annotated[str, Parameter(help="The path or URL of an empty database.")],
    /,
    *,
    as_json: AsJson = False,
) -> None:
    """Copy the states, reminders, records and receipts of all clusters as of one moment."""
    counts = trio.run(copy_database, source, target)
    if as_json:
        print_json(counts)
    else:
        parts = (f"{count:,} {table.removesuffix('s') if count == 1 else table}" for table, count in counts.items())
        print_text(f"{', '.join(parts)} copied")
