"""The declaration of a live object for each open key. `swimring.ownership` enters and leaves it."""

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, cast

from swimring.errors import ConfigError
from swimring.service.resource_openers import ResourceReplacement, check_opener


class KeyResource[T]:
    """A live object of each open key, which handlers get by `of`. `OwnedKeys.resource` makes it."""

    def __init__(
        self,
        opener: Callable[[Any], AbstractAsyncContextManager[T]],
        *,
        service: str,
        opened_for: Callable[[Any], Mapping[Any, object]],
    ) -> None:
        """Made by `OwnedKeys.resource`."""
        self.opener: Final = opener
        self.name: Final[str] = getattr(opener, "__name__", type(opener).__name__)
        self.service: Final = service
        self._opened_for = opened_for
        self.__doc__ = opener.__doc__
        check_opener(opener, of=self)

    def of(self, request: object) -> T:
        """Return what the opener has yielded for the key of ``request``.

        A unit test passes a request whose node has the attribute ``resources = {rooms: Room()}``.

        Raises:
            ConfigError: the request is not for one of these keys, or its key has not opened this resource.
        """
        opened = self._opened_for(request) or getattr(getattr(request, "node", None), "resources", {})
        if self not in opened:
            why = (
                "declare it before the node starts, and above the resources that use it; "
                "a unit test sets `resources = {...}` on its node"
            )
            raise ConfigError(f"resource {self}", "not open for this key", why)
        return cast("T", opened[self])

    def opened_by(self, opener: Callable[[Any], AbstractAsyncContextManager[T]]) -> ResourceReplacement:
        """Return a replacement for the ``resources`` of a node, whose keys then use ``opener``; for tests."""
        check_opener(opener, of=self)
        return ResourceReplacement(resource=self, opener=opener)

    def __str__(self) -> str:
        return f"{self.name} of {self.service}"

    def __repr__(self) -> str:
        return f"<KeyResource {self}>"
