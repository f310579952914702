"""The caller's side of `TypedCaller.keys`, which iterates over all keys of a service.

A service may have millions of keys. So the caller asks for one page at a time, and names the last key of the page
before. No node keeps a cursor, and any node can answer for the next page.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

from swimring._internal.key_lines import to_key
from swimring.errors import ConfigError
from swimring.identity import Key, KeyLike, key_bytes
from swimring.service.builtin_api import collect_keys, send
from swimring.service.keys.keyed_state import OwnedKeys
from swimring.service.service import Service

from .paged_items import PagedItems


def list_keys(
    request: Callable[..., Awaitable[Any]], service: OwnedKeys[Any] | Service | str, *, prefix: KeyLike
) -> AsyncIterator[Key]:
    """Iterate over the keys of a service, in one task: see `TypedCaller.keys`."""
    return PagedItems(KeyPages(request, service, prefix=prefix).read_next, lambda: None)


class KeyPages:
    """The pages of one listing."""

    def __init__(
        self, request: Callable[..., Awaitable[Any]], service: OwnedKeys[Any] | Service | str, *, prefix: KeyLike
    ) -> None:
        self._request = partial(request, idempotent=True)
        self._service = service
        self._prefix = prefix
        self._after: bytes | None = b""
        """The last key of the last page; None after the end."""
        self._may_repeat = set[bytes]()
        """Keys that were listed from memory while they move into the storage, from where they could come again."""

    async def read_next(self) -> list[Key] | None:
        """Return the keys of the next page; None after the last."""
        if self._after is None:
            return None
        service = self._service
        page = await send(self._request, collect_keys, _service_name(service), self._after, key_bytes(self._prefix))
        self._after = page.after
        new = [key for key in page.keys if key not in self._may_repeat]
        if page.may_repeat:
            self._may_repeat.update(new)
        keys: list[Key] = [to_key(key) for key in new]
        if isinstance(service, OwnedKeys):  # one of several declarations, each with a part of the service's keys
            return [key for key in keys if service.has(key)]
        return keys


def _service_name(service: OwnedKeys[Any] | Service | str) -> str:
    name = service.service if isinstance(service, OwnedKeys) else getattr(service, "name", service)
    if not isinstance(name, str):
        raise ConfigError("keys", service, "give an own_keys, a service or its name")
    return name
