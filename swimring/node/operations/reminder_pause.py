"""Whether a node begins reminders. Jobs, workflow runs and outboxes are reminders too, so one switch holds them all.

A node on a restored or copied database would charge customers within seconds. Settings for all nodes cannot prevent
that alone: they live in memory, so none can be set before the first node runs. Hence there are two sources:

    the setting ``reminders`` for all     the node's own ``paused``     reminders
    not fetched yet                       any                           wait
    ``paused``                            any                           wait
    ``running``                           any                           run
    unset                                 True                          wait
    unset                                 False                         run
"""

import logging
from typing import Final

from swimring.ownership import Ownership

PAUSED: Final = "paused"
RUNNING: Final = "running"

_log = logging.getLogger("swimring.node")


class ReminderPause:
    """Pauses and resumes the reminders of one node, by the table above."""

    def __init__(self, node: str, *, starts_paused: bool) -> None:
        self._node = node
        self._own_setting = PAUSED if starts_paused else RUNNING
        self._setting_for_all: str | None = None
        self._in_force: str | None = None
        self._ownership: Ownership | None = None
        """None until the settings for all nodes are fetched."""

    def hold(self, ownership: Ownership) -> None:
        """Let the reminders of a node that is about to start wait for `take_control`."""
        ownership.set_reminders_paused(is_paused=True)

    def take_control(self, ownership: Ownership) -> None:
        """Begin to apply the settings, because those for all nodes are fetched."""
        self._ownership = ownership
        self._apply()

    def follow(self, setting_for_all: str | None) -> None:
        """Apply the current setting for all nodes; None if it is unset."""
        self._setting_for_all = setting_for_all
        self._apply()

    def _apply(self) -> None:
        wanted = self._setting_for_all or self._own_setting
        if self._ownership is None or wanted == self._in_force:
            return
        self._in_force = wanted
        self._ownership.set_reminders_paused(is_paused=wanted == PAUSED)
        if wanted == PAUSED:
            _log.warning(
                "%s begins no reminder, job or workflow run. `swimring state due` lists those that wait. "
                "To run them: swimring config set reminders running",
                self._node,
                extra={"event": "reminder.paused"},
            )
