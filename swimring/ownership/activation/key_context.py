"""What the open keys of one node share."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from swimring.service.keys.isolation import AssignmentCheck

if TYPE_CHECKING:
    from collections.abc import Callable

    from swimring.ownership.leases.context import Context
    from swimring.ownership.leases.table import LeaseTable
    from swimring.service import NodeView

    from .key_turns import TurnTable


class KeyContext:
    """The tables of the node that the parts of a key use. It knows no key."""

    def __init__(self, context: Context, leases: LeaseTable, turns: TurnTable) -> None:
        self.context: Final = context
        self.leases: Final = leases
        self.turns: Final = turns
        self.enter_service: Callable[[str], NodeView | None] = lambda _service: None
        """Marks the current context as code of a service, and returns the node for it."""
        self.assignment_check: Final = AssignmentCheck() if context.finds_mistakes else None
        """Logs a field of the state that a handler assigns to ``own``."""
