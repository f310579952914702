"""The caller's side of `TypedCaller.backlogs`. As in a listing of keys, any node can answer for the next page."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from swimring._internal.key_lines import to_key
from swimring.errors import ConfigError, StateUnavailable
from swimring.identity import KeyLike, key_bytes
from swimring.service.builtin_api import list_queues, send
from swimring.service.keys.consumers import Backlog
from swimring.service.keys.records import Records


class BacklogPages:
    """The pages of one query."""

    def __init__(self, request: Callable[..., Awaitable[Any]], records: Records[Any], *, prefix: KeyLike) -> None:
        if not isinstance(records, Records):
            raise ConfigError("backlogs", records, "give the result of own_keys(...).records(...)")
        self._request = partial(request, idempotent=True)
        self._name = records.name
        self._owned = records._owned  # noqa: SLF001 - hidden only from users
        self._prefix = key_bytes(prefix)
        self._after: bytes | None = None
        self._has_ended = False

    async def read_next(self) -> list[Backlog] | None:
        """Return the backlogs of the next page; None after the last."""
        if self._has_ended:
            return None
        service = self._owned.service
        page = await send(self._request, list_queues, service, name=self._name, prefix=self._prefix, after=self._after)
        if page.warning is not None:  # an operator's command shows such rows beside the warning, which no item has
            raise StateUnavailable(page.warning, retry_after=1.0)
        self._after = page.after
        self._has_ended = page.after is None
        return [
            Backlog(key=to_key(queue.key), count=queue.waiting, age=queue.age, status=queue.status)
            for queue in page.queues
            # Another declaration of the service may have records of the same name.
            if queue.waiting and self._owned.has(to_key(queue.key))
        ]
