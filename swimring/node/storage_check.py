"""Checks a database as a starting node would, for ``swimring config check``."""

from pathlib import Path

import trio

from swimring.errors import StorageError
from swimring.ownership import durable_keys_of
from swimring.ownership.durable.expiry_watermarks import ExpiryWatermarks
from swimring.ownership.expiry.lost_watermarks import check_lost_watermarks
from swimring.storage.location import existing_storage

from .exception_groups import unwrap_single_error
from .node_storage import check_rows
from .settings import Settings
from .watches.field_check import check_stored_fields


async def check_storage(settings: Settings) -> str | None:
    """Make the checks of a start that need only the database, and create nothing. Return why not, if it cannot.

    Raises:
        ConfigError: a node would not start.
    """
    durable = durable_keys_of(service.owned for service in settings.services)
    if not durable or not isinstance(settings.storage, str | Path):
        return None
    try:
        with unwrap_single_error():
            async with existing_storage(settings.storage, cluster=settings.cluster) as storage:
                await check_rows(storage, settings, durable)
                watermarks = await ExpiryWatermarks.read(storage, trio.current_time)
                await check_lost_watermarks(storage, watermarks, durable, now=trio.current_time())
                await check_stored_fields(storage, settings)
    except StorageError as error:
        return str(error)
    return None
