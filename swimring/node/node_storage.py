"""The storage of a node, which is opened when the first service with durable keys needs it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import trio

from swimring.errors import ConfigError, StorageError
from swimring.storage import RecordStorage, open_storage

if TYPE_CHECKING:
    from collections.abc import Iterable

    from swimring.service import OwnedKeys
    from swimring.storage import Storage

    from .settings import Settings


class NodeStorage:
    """Keeps the storage of the settings open in a task of ``nursery``, from the first `open` on."""

    def __init__(self, settings: Settings, nursery: trio.Nursery) -> None:
        self._settings = settings
        self._nursery = nursery
        self.opened: Storage | None = None
        self.without_records: str | None = "the storage is not open"
        """Why the storage has no tables for records and indexes; None if it has them."""

    async def open(self, durable: Iterable[OwnedKeys[Any]]) -> Storage:
        """Return the open storage, for the ``durable`` keys of a service.

        Raises:
            ConfigError: the settings name none, the database refuses this node, or it lacks what records and
                ``find_by`` need. Programs without them go on, as they did with earlier releases.
            StorageError: the database does not answer.
        """
        if self.opened is None:
            storage: Storage = await self._nursery.start(self._hold, name="swimring storage")
            self.opened = storage
        if self.without_records is not None:
            try:
                await _prepare_records(self.opened)
                self.without_records = None
            except (ConfigError, StorageError) as error:
                self.without_records = str(error)
                if any(owned.indexes is not None or owned.record_kinds for owned in durable):
                    raise
        return self.opened

    async def _hold(self, *, task_status: trio.TaskStatus[Storage]) -> None:
        settings = self._settings
        async with open_storage(settings.storage, cluster=settings.cluster, file=settings.storage_file) as storage:
            task_status.started(storage)
            await trio.sleep_forever()


async def _prepare_records(storage: Storage) -> None:
    if not isinstance(storage, RecordStorage):
        raise ConfigError("storage", storage.name, "records and find_by need a swimring.storage.RecordStorage")
    await storage.prepare_records()
