"""An answer that waits for the database shows the state that its handler has returned, whatever changes meanwhile."""

from dataclasses import dataclass, field
from typing import Any

import pytest
import trio
from pydantic import BaseModel
from typing_extensions import TypedDict

from swimring import Request, Service, codec


@dataclass
class Typed:
    items: list[int]


class TypedMap(TypedDict):
    items: list[int]


class Open(BaseModel, extra="allow"):
    pass


@dataclass
class Hidden:
    items: Any = field(init=False)


class Registered(Typed):
    pass


codec.register(Registered, dump=lambda one: one.items, load=Registered)


def hidden(items):
    made = Hidden()
    made.items = items
    return made


@pytest.mark.parametrize("once", [False, True])
@pytest.mark.parametrize(
    ("kind", "wrap", "is_copied_by_its_type"),
    [
        (list[int], lambda items: items, True),
        (Typed, Typed, True),
        (TypedMap, lambda items: {"items": items}, True),
        (list, lambda items: [items], False),
        (dict[str, Any] | None, lambda items: {"items": items}, False),
        (Open, lambda items: Open(items=items), False),
        (Hidden, hidden, False),
        (Registered, Registered, False),
    ],
)
async def test_a_later_change_does_not_reach_a_result(cluster, kind, wrap, is_copied_by_its_type, once):
    app = Service("lists")
    lists = app.own_keys(list[int], durable=True)

    @app.on("add", once=once)
    async def add(request: Request) -> kind:
        items = lists.of(request).state
        items.append(1)
        trio.lowlevel.current_trio_token().run_sync_soon(items.append, 2)
        return wrap(items)

    (started,) = await cluster.start(1, app)
    assert await started.node.call(add, "key") == wrap([1])
    assert add._returns_copy == is_copied_by_its_type
