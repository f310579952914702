"""Resources of a service: what its handlers share on one node, such as a pool of database connections.

A `Resource` is declared once, with the service, and opened once by each node. It has no value itself: it is the key
under which a node keeps what it has opened. So several nodes in one process do not meet.
"""

from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Final, cast

from swimring.errors import ConfigError
from swimring.service.resource_openers import ResourceReplacement, check_opener

from .endpoint import NodeView, Request

type Opener[T] = Callable[[NodeView], AbstractAsyncContextManager[T]]
"""Returns an async context manager, which opens the resource of a node and closes it."""


class Resource[T]:
    """A resource that handlers use by `of`. `Service.resource` makes it."""

    def __init__(self, opener: Opener[T], *, service: str) -> None:
        """Declare it for ``service``.

        Raises:
            ConfigError: the opener is a coroutine function or a generator, and returns no context manager.
        """
        self.opener: Final = opener
        self.name: Final = getattr(opener, "__name__", type(opener).__name__)
        self.service: Final = service
        self.__doc__ = opener.__doc__
        check_opener(opener, of=self)

    def of(self, place: Request | NodeView) -> T:
        """Return what the node has opened, given a request that it handles, or the node itself.

        Raises:
            ConfigError: the node has not opened it.
        """
        node = place.node if isinstance(place, Request) else place
        opened = _opened_by(node)
        if self in opened:
            return cast("T", opened[self])
        # The resource that the node is opening at this moment, whose opener has presumably asked for this one.
        opening = getattr(opened, "opening", None)
        if opening is not None:
            raise ConfigError(f"resource {opening}", self, "its opener uses what is declared before it")
        why = (
            f"a service of the node has to declare it: app.resource({self.name}); "
            "a unit test sets `resources = {...}` on its node"
        )
        raise ConfigError(f"resource {self}", f"not open on {getattr(node, 'name', node)}", why)

    def find(self, place: object) -> T | None:
        """Return what the node has opened; None for a node without the service, and for a client."""
        return cast("T | None", _opened_by(place).get(self))

    def opened_by(self, opener: Opener[T]) -> ResourceReplacement:
        """Return a replacement for `open_node`, whose node opens the resource with ``opener``; for tests."""
        return ResourceReplacement(resource=self, opener=opener)

    def __str__(self) -> str:
        return f"{self.name} of {self.service}"

    def __repr__(self) -> str:
        return f"<Resource {self}>"


def _opened_by(node: object) -> Mapping[Resource[Any], object]:
    opened: Mapping[Resource[Any], object] = getattr(node, "resources", {})
    return opened
