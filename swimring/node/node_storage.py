"""The storage of a node, which is opened when the first service with durable keys needs it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from swimring.storage import open_storage

if TYPE_CHECKING:
    from swimring.storage import Storage

    from .settings import Settings


class NodeStorage:
    """Keeps the storage of the settings open in a task of ``nursery``, from the first `open` on."""

    def __init__(self, settings: Settings, nursery: trio.Nursery) -> None:
        self._settings = settings
        self._nursery = nursery
        self.opened: Storage | None = None

    async def open(self) -> Storage:
        """Return the open storage.

        Raises:
            ConfigError: the settings name none, or the database refuses this node.
            StorageError: the database does not answer.
        """
        if self.opened is None:
            storage: Storage = await self._nursery.start(self._hold, name="swimring storage")
            self.opened = storage
        return self.opened

    async def _hold(self, *, task_status: trio.TaskStatus[Storage]) -> None:
        settings = self._settings
        async with open_storage(settings.storage, cluster=settings.cluster, file=settings.storage_file) as storage:
            task_status.started(storage)
            await trio.sleep_forever()
