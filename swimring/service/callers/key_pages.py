"""Listing of keys on the side of the caller: one call for each page."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from swimring._internal.key_lines import to_key
from swimring.errors import ConfigError
from swimring.identity import key_bytes
from swimring.service.builtin_api import collect_keys, send
from swimring.service.keys.keyed_state import OwnedKeys

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from swimring.identity import Key, KeyLike
    from swimring.service.service import Service


async def list_keys(
    request: Callable[..., Awaitable[Any]], service: OwnedKeys[Any] | Service | str, *, prefix: KeyLike
) -> AsyncIterator[Key]:
    """Iterate over the keys of a service: see `TypedCaller.keys`."""
    owned = service if isinstance(service, OwnedKeys) else None
    name = _service_name(service)
    start = key_bytes(prefix)
    after: bytes | None = b""
    may_repeat = set[bytes]()  # durable keys that were still in memory
    while after is not None:
        page = await send(partial(request, idempotent=True), collect_keys, name, after, start)
        after = page.after
        new = [key for key in page.keys if key not in may_repeat]
        if page.may_repeat:
            may_repeat.update(new)
        for key in map(to_key, new):
            if owned is None or owned.has(key):
                yield key


def _service_name(service: OwnedKeys[Any] | Service | str) -> str:
    name = service.service if isinstance(service, OwnedKeys) else getattr(service, "name", service)
    if not isinstance(name, str):
        raise ConfigError("keys", service, "give an own_keys, a service or its name")
    return name
