"""Pages of due rows. One node of a service reads them for all, so the database's work does not grow with the nodes.

The database cannot select rows by their owner. So each node asks the *reader*, which is the owner of a fixed key, for
its share of a page. This is only a cache: a node that gets no share reads the page itself.
"""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from swimring.errors import CallError, NoSuchHandler, StorageError
from swimring.storage import PAGE_ROWS, Due

from .storage_client import ATTEMPT_LASTS

if TYPE_CHECKING:
    from swimring.identity import NodeId
    from swimring.ownership.leases.context import Context

    from .storage_client import StorageClient

PAGE_LASTS: Final = 9.0
"""Seconds for which the reader keeps a page. With the interval of scans, it is below the time that they look ahead."""
ASK_WITHIN: Final = 2.0
_FEW_NODES: Final = 3
"""Up to so many nodes read for themselves."""
_MOST_PAGES: Final = 256
"""Pages that the reader keeps. A further one replaces the oldest."""
_READER: Final = b"swimring.due"


class DueRow(NamedTuple):
    """A row that is due in ``due_in`` seconds, with the number and the owner of its fence."""

    key: bytes
    due_in: float
    fence: int
    owner: str


class Share(NamedTuple):
    """The rows of a page that belong to one node, and the key after which the next page begins, if there is one."""

    rows: list[DueRow]
    after: bytes | None


class _Page(NamedTuple):
    by_owner: dict[str, list[DueRow]]
    after: bytes | None
    ring: str
    """The version of the ring that has named the owners."""
    read_at: float

    def share(self, node: str, *, now: float) -> Share:
        age = now - self.read_at
        return Share([row._replace(due_in=row.due_in - age) for row in self.by_owner.get(node, ())], self.after)


class DuePages:
    """Gets the due rows of this node, and is the reader for others."""

    def __init__(self, context: Context, client: StorageClient) -> None:
        self._context = context
        self._client = client
        self._pages: dict[tuple[str, bytes | None], _Page] = {}
        self._reading: dict[str, trio.Lock] = defaultdict(trio.Lock)
        self._old_readers: dict[str, NodeId] = {}

    async def read(self, service: str, after: bytes | None) -> Share:
        """Return the share of this node from the storage.

        Raises:
            StorageError: the storage does not answer.
        """
        page = await self._read_page(service, after)
        return page.share(self._context.me, now=page.read_at)

    async def ask(self, service: str, after: bytes | None) -> Share | None:
        """Return the share of this node from the reader; None if it has to `read`."""
        self._drop_old_pages()  # this node may have been the reader
        ring = self._context.rings.ring(service)
        reader = self._context.rings.owner(service, _READER)
        if reader is not None and len(ring) > _FEW_NODES and reader.id != self._old_readers.get(service):
            fields = {"service": service, "after": after, "ring": ring.version, "storage": self._client.storage.id}
            try:
                with trio.move_on_after(ASK_WITHIN):
                    return _read_share(await self._context.peers.request(reader.name, "due_rows", fields))
            except (CallError, PermissionError) as error:
                if isinstance(error, NoSuchHandler):  # or each scan of a roll would count as a failed call in alerts
                    self._old_readers[service] = reader.id
        return None

    async def answer(self, node: str, service: str, after: bytes | None, *, ring: str, storage: str) -> Share | None:
        """Return the share of ``node``; None if it has another ring or storage, or the storage does not answer."""
        if ring != self._context.rings.ring(service).version or storage != self._client.storage.id:
            return None
        async with self._reading[service]:  # the nodes ask at about the same time
            self._drop_old_pages()
            page = self._pages.get((service, after))
            if page is None:
                try:
                    page = self._pages[service, after] = await self._read_page(service, after)
                except StorageError:  # it is logged
                    return None
        return page.share(node, now=self._context.boot_time()) if page.ring == ring else None

    def _drop_old_pages(self) -> None:
        now = self._context.boot_time()
        newest = list(self._pages.items())[-_MOST_PAGES:]
        self._pages = {place: page for place, page in newest if now < page.read_at + PAGE_LASTS}

    async def _read_page(self, service: str, after: bytes | None) -> _Page:
        # As far ahead as the rows of running attempts are due, to find those whose owner has ended.
        due = Due(within=ATTEMPT_LASTS, in_any_order=True)
        scan = partial(self._client.storage.scan, service, due, after=after, limit=PAGE_ROWS)
        page = await self._client.run("scan", 0, scan)
        rings = self._context.rings
        by_owner: dict[str, list[DueRow]] = defaultdict(list)
        for row in page.rows:
            if (owner := rings.owner(*row.key)) is not None:
                by_owner[owner.name].append(DueRow(row.key[1], row.due_in or 0.0, row.fence.number, row.fence.owner))
        return _Page(by_owner, page.after, rings.ring(service).version, self._context.boot_time())


def _read_share(answer: object) -> Share | None:
    """Return the share in the answer of the reader; None if it has none, or is malformed."""
    match answer:
        case [list(items), (bytes() | None) as after, *_]:
            rows = []
            for item in items:
                match item:
                    case [bytes(key), float(due_in), int(fence), str(owner), *_]:
                        rows.append(DueRow(key, due_in, fence, owner))
                    case _:
                        return None
            return Share(rows, after)
    return None
