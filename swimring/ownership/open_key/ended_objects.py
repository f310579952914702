"""Fails a call that changes an object which was deleted or replaced.

Python does not report changes of an object. So the `Ending` remembers the bytes of the ended object, and the holder
encodes the object again to compare. To *watch* an object is to compare it both before and after a step:

    account = own.state
    await trio.sleep(1)       another call deletes the key; the ending remembers an account of 10
                              `begin_step` finds 10
    account.cents += 100
    await trio.sleep(1)       `end_step` finds 110, puts the 10 back, and fails this call

A change outside of a watched step is found later, by `Holder.check`. Its author is unknown then, so it fails all calls
that have read the object. The deleter is exempt from this rule.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from .epochs import Ending
    from .handler_steps import SteppedCall

MAX_ENDED: Final = 64
"""Ended objects that one call keeps beside the last one. With more, it can send items, but neither write nor answer."""


class EndedObjects:
    """The ended objects that one call can still reach."""

    def __init__(self, call: SteppedCall) -> None:
        self._call = call
        self._earlier: tuple[Ending, ...] = ()
        """The endings of the epochs that the call has held before. It may still have their objects in variables."""
        self._watched: tuple[Ending, ...] = ()
        """The ended objects to compare at the end of this step."""

    def remember_held(self) -> None:
        """Keep the object of the ended epoch that the call is about to leave."""
        ending = self._call.held_ending
        assert ending is not None
        self.watch(ending)
        if ending.state is not None and ending.deleter is not self._call:  # None stands for an immutable object
            # A full tuple loses its last item. That is safe: `Holder.check` fails a call with so many.
            self._earlier = (*self._earlier[:MAX_ENDED], ending)

    @property
    def earlier_count(self) -> int:
        """How many objects `remember_held` has kept."""
        return len(self._earlier)

    def begin_step(self) -> None:
        """Choose what a new step watches, among the objects of the step before and the one that was read last."""
        watched_before = self._watched
        self._watched = ()
        for earlier in watched_before:
            self.watch(earlier)
        self.watch(self._call.held_ending)

    def end_step(self) -> None:
        """If the step has changed a watched object, put that change back, and fail the call."""
        for ending in self._watched:
            self.reject_change(ending)

    def watch(self, ending: Ending | None) -> None:
        """Compare an ended object now and at the end of this step, if that is necessary or cheap.

        It is necessary while the deleter or ``own.state`` could show a change, which must be put back before then.
        Otherwise `Holder.check` finds the change in time, and watching only names its author, so that the other holders
        need not fail. That is too costly in a key with followers (a ``feed``), which run a step for each write.
        """
        if ending is None or ending in self._watched:
            return
        kept = self._call.kept
        is_necessary = ending.deleter_runs or ending is kept.epoch.ending
        is_cheap = kept.feed is None and ending is self._call.held_ending
        if is_necessary or is_cheap:
            ending.find_change(by=None)  # a change from before this step is not this step's
            if ending.deleter is not self._call:
                ending.remember_contents(kept.owned.dump)
            # A full tuple loses its oldest item, which the handler is least likely to use.
            self._watched = (*self._watched[-MAX_ENDED:], ending)

    def reject_change(self, ending: Ending) -> None:
        """Compare an ended object with its remembered bytes. If they differ, fail the call, and undo its change.

        A watched object was compared earlier in this step, so a change is this call's. `Ending.find_change` puts it
        back, unless this call is the deleter. The author of any other change is unknown: the ending then `blames_all`
        calls that have read the object.
        """
        author = None
        if self._call.is_in_step and ending in self._watched:
            author = self._call
        has_changed = ending.find_change(by=author)
        if (has_changed or ending.blames_all) and ending.deleter is not self._call:
            self._call.fail(ending.reason)

    def reject_earlier_changes(self) -> None:
        """Apply `reject_change` to the objects of all epochs that the call has left."""
        for ending in self._earlier:
            self.reject_change(ending)

    def fail_if_contains(self, state: object) -> None:
        """Fail the call if ``state`` is one of its ended objects, unless the call has deleted that itself."""
        if state is None:
            return
        for ending in (*self._earlier, self._call.held_ending):
            if ending and ending.state is state and ending.deleter is not self._call:
                self._call.fail(ending.reason)
