"""What the turns of a key depend on if it has resources: their phase, and which tasks are theirs."""

from __future__ import annotations

import weakref
from enum import Enum, auto
from typing import Final

import trio

from swimring.ownership.turns.key_lock import NO_TURN
from swimring.rpc import current_handler, is_below


class Phase(Enum):
    """`key_resources.py` draws their order."""

    NEW = auto()
    ENTERING = auto()
    OPEN = auto()
    EXITING = auto()
    CANCELLED = auto()
    ENDED = auto()


class _Objects(dict[object, object]):
    """The live object of each resource, and the handlers that have taken one and so may change it."""

    def __init__(self) -> None:
        self.taken_by: Final = weakref.WeakSet[trio.lowlevel.Task]()

    def __getitem__(self, resource: object) -> object:
        handler = current_handler() if trio.lowlevel.in_trio_task() else None
        if handler is not None:
            self.taken_by.add(handler)
        return super().__getitem__(resource)


class ResourceStatus:
    """The status of the resources of one opening of a key. `KeyResources` runs them."""

    def __init__(self) -> None:
        self.values: Final = _Objects()
        """What each resource has yielded."""
        self.setup_turn = NO_TURN
        """During the setup, the number that its calls take along."""
        self.have_cancelled_streams = False
        """Whether the closing key has cancelled its streams, whose ``finally`` must not write."""
        self.have_old_object = False
        """Whether a rollback has replaced a state object that they may have kept."""
        self._task: trio.lowlevel.Task | None = None
        """Runs the openers."""
        self._phase = Phase.NEW
        self._block_turn = NO_TURN
        """The last turn that one of their tasks has taken."""
        self._block_tasks = weakref.WeakSet[trio.lowlevel.Task]()
        """Tasks that `current_handler` names only because they have had a block."""

    @property
    def is_open(self) -> bool:
        """Whether handlers may begin."""
        return self._phase is Phase.OPEN

    @property
    def run_alone(self) -> bool:
        """Whether the current code is a setup or an exit. No handler runs then, so it counts as holding the turn."""
        if self._phase is Phase.OPEN or self._task is None:
            return False
        return not trio.lowlevel.in_trio_task() or trio.lowlevel.current_task() is self._task

    @property
    def have_current_task(self) -> bool:
        """Whether the current task is an opener or one of its tasks, and not a handler that those have called."""
        handler = current_handler()
        is_in_handler = handler not in (None, self._task) and handler not in self._block_tasks
        return self._is_below_opener and not is_in_handler

    @property
    def _is_below_opener(self) -> bool:
        return self._task is not None and is_below(self._task)

    def note_block(self, turn: int) -> None:
        """Note that the current task, which may be any, is about to begin a block in ``turn``."""
        task = trio.lowlevel.current_task()
        if self.have_current_task:
            self._block_turn = turn
            self._block_tasks.add(task)
        elif not self._is_below_opener:  # a handler's ``nursery.start`` may yet move the task there
            self._block_tasks.add(task)
