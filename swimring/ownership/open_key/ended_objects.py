"""The rule of a `Holder` for a call that changes an object which was deleted or replaced.

Python does not report changes of an object. So the `Ending` remembers the bytes of the ended object, and the holder
encodes the object again to compare. To *watch* an object is to compare it both before and after a step:

    account = own.state
    await trio.sleep(1)       another call deletes the key; the ending remembers an account of 10
                              `_watch` finds 10
    account.cents += 100
    await trio.sleep(1)       `_fail_if_changed` finds 110, puts the 10 back, and fails this call

A change outside of a watched step is found later, by `Holder.check`. Its author is unknown then, so it fails all calls
that have read the object. The deleter is exempt from this rule.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from .handler_steps import SteppedCall

if TYPE_CHECKING:
    from .epochs import Ending

MAX_ENDED: Final = 64
"""Ended objects that one call keeps beside the last one. With more, it can send items, but neither write nor answer."""


class EndedObjectRule(SteppedCall):
    """Keeps the ended objects that a call can still reach, and fails the call if it changes one."""

    _earlier: tuple[Ending, ...] = ()
    """The endings of the epochs that the call has held before. It may still have their objects in variables."""
    _watched: tuple[Ending, ...] = ()
    """The ended objects to compare at the end of this step."""

    def _leave_outdated_epoch(self) -> None:
        """Leave the call's epoch if the key has a later one, and watch the ended objects that this step can reach."""
        kept = self.kept
        if self.epoch is not None and self.epoch is not kept.epoch:
            ending = self.epoch.ending
            assert ending is not None
            self._watch(ending)
            if ending.state is not None and ending.deleter is not self:  # None stands for an immutable object
                # A full tuple loses its last item. That is safe, because `Holder.check` fails a call with so many.
                self._earlier = (*self._earlier[:MAX_ENDED], ending)
            self.epoch = None
        self._watch(kept.epoch.ending)  # while the key is deleted, ``own.state`` is an ended object too

    def _watch_anew(self, last: Ending | None) -> None:
        """Choose what a new step watches, among the objects of the step before and the one that was read ``last``."""
        watched_before = self._watched
        self._watched = ()
        for earlier in watched_before:
            self._watch(earlier)
        self._watch(last)

    def _watch(self, ending: Ending | None) -> None:
        """Compare an ended object now and at the end of this step, if that is necessary or cheap.

        It is necessary while the deleter or ``own.state`` could show a change, which must be put back before then.
        Otherwise `Holder.check` finds the change in time, and watching only names its author, so that the other holders
        need not fail. That is too costly in a key with followers (a ``feed``), which run a step for each write.
        """
        if ending is None or ending in self._watched:
            return
        is_necessary = ending.deleter_runs or ending is self.kept.epoch.ending
        is_cheap = self.kept.feed is None and self.epoch is not None and ending is self.epoch.ending
        if is_necessary or is_cheap:
            ending.find_change(by=None)  # a change from before this step is not this step's
            if ending.deleter is not self:
                ending.remember_contents(self.kept.owned.dump)
            # A full tuple loses its oldest item, which the handler is least likely to use.
            self._watched = (*self._watched[-MAX_ENDED:], ending)

    def _fail_if_changed(self, ending: Ending) -> None:
        """Compare an ended object with its remembered bytes. If they differ, fail the call, and undo its change.

        A watched object was compared earlier in this step, so a change is this call's. `Ending.find_change` puts it
        back, unless this call is the deleter. The author of any other change is unknown: the ending then `blames_all`
        calls that have read the object.
        """
        author = self if self._in_step and ending in self._watched else None
        has_changed = ending.find_change(by=author)
        if (has_changed or ending.blames_all) and ending.deleter is not self:
            self.fail(ending.reason)
