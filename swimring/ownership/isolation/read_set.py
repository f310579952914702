"""Finds out whether a call has changed a state object that its key has given up, so that the change would be lost.

A call that changes such a stale object has to fail, unless it is the deleter.

Comparing an object with a snapshot of its bytes shows a change, but not its author. So a call *watches* an object: it
compares before and after a step. In this example, ``own.state`` is an account with 10 cents:

    account = own.state
    await trio.sleep(1)       another call deletes the account of 10
                              `begin_step` finds 10
    account.cents += 100
    await trio.sleep(1)       `settle_watched` finds 110, and puts the 10 back

Such a change is surely this call's, so no other call suffers. A change of an unwatched object, or one by a task that
the handler has started, is found only by a later comparison, as before a write or an answer. Its author is unknown by
then, so it counts against every reader.

To *settle* an object is to compare it, and to blame calls for its change. The `Validator` makes a blamed call fail.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .stale_objects import MAX_STALE_OBJECTS

if TYPE_CHECKING:
    from .running_call import RunningCall
    from .shared_state import SharedState
    from .stale_objects import StaleObject


class ReadSet:
    """The stale objects of one call. It shares each with the other calls that have read it."""

    def __init__(self, key_state: SharedState, call: RunningCall) -> None:
        self._key_state = key_state
        self._call = call
        self.earlier: tuple[StaleObject, ...] = ()
        """The objects that the call has read before its last one."""
        self._watched: tuple[StaleObject, ...] = ()
        """The objects that were compared earlier in this step."""
        self.written: StaleObject | None = None
        """The first object for whose change the call is blamed."""

    # ------------------------------------------------------------------------------------------- which objects to watch

    def begin_step(self) -> None:
        """Choose anew which objects to watch: among those of the last step, and the one that the call has read last."""
        candidates = (*self._watched, self._call.last_read_if_stale)
        self._watched = ()
        for stale in candidates:
            if stale is not None:
                self._watch(stale)

    def before_access(self) -> None:
        """Note that the call is about to read the key's present object."""
        deleted = self._key_state.deleted
        last = self._call.last_read_if_stale
        if last is not None and last is not deleted:  # the key has replaced it, but the handler may still have it
            self._watch(last)
            self._keep(last)
        if deleted is not None:
            self._watch(deleted)

    def _keep(self, stale: StaleObject) -> None:
        if stale.state is not None and stale.deleter is not self._call:  # None stands for an object that cannot change
            # A streaming call may see any number of deletions, so the tuple stops growing at one over the limit. Which
            # object it then loses does not matter: a call over the limit can neither write nor answer.
            self.earlier = (*self.earlier[:MAX_STALE_OBJECTS], stale)

    def _watch(self, stale: StaleObject) -> None:
        """Watch an object for the rest of this step, if that is worth encoding it before and after."""
        if stale in self._watched or not self._is_worth_watching(stale):
            return
        stale.note_anonymous_change()  # a change from before this step is not this call's
        if stale.deleter is not self._call:
            stale.ensure_snapshot(self._key_state.owned.dump)
        # A full tuple loses its oldest item, which the handler is least likely to use.
        self._watched = (*self._watched[-MAX_STALE_OBJECTS:], stale)

    def _is_worth_watching(self, stale: StaleObject) -> bool:
        # The deleter, or a call that reads ``own.state``, would see a change. It has to be reverted before they run.
        if stale.is_deleter_running or stale is self._key_state.deleted:
            return True
        # In the remaining cases, watching only keeps other readers from being blamed. That is too costly in a key with
        # followers, handlers that stream ``own.changes()``: each of them runs a step for each write of the key.
        if self._key_state.has_followers:
            return False
        return stale is self._call.last_read_if_stale

    # ---------------------------------------------------------------------------------------------------- who is blamed

    def settle(self, stale: StaleObject) -> None:
        """Compare one object, and deal with a change once, for all calls that share the object.

        the change's author            the change     blamed
        unknown                        stays          each reader but the deleter, when it next settles the object
        this call, the deleter         stays          no call
        this call, any other reader    is reverted    this call
        """
        is_deleter = stale.deleter is self._call
        is_author_known = self._call.is_in_step and stale in self._watched
        was_reverted = False
        if not is_author_known:
            stale.note_anonymous_change()
        elif is_deleter:
            stale.accept_change()
        else:
            was_reverted = stale.revert_change()
        is_suspect = stale.has_anonymous_change and not is_deleter
        if was_reverted or is_suspect:
            self._blame(stale)

    def settle_watched(self) -> None:
        """Settle the objects that this step watches."""
        for stale in self._watched:
            self.settle(stale)

    def settle_last(self) -> None:
        """Settle the object that the call has read last, if that is stale."""
        stale = self._call.last_read_if_stale
        if stale is not None:
            self.settle(stale)

    def settle_earlier(self) -> None:
        """Settle the objects that the call has read before its last one."""
        for stale in self.earlier:
            self.settle(stale)

    def note_assignment(self, state: object) -> None:
        """Blame the call if ``own.state = state`` would make a stale object live. Only the deleter may do that."""
        if state is None:
            return  # it would match every `StaleObject` that has nothing to compare
        for stale in (*self.earlier, self._call.last_read_if_stale):
            if stale is not None and stale.state is state and stale.deleter is not self._call:
                self._blame(stale)

    def _blame(self, stale: StaleObject) -> None:
        if self.written is None:
            self.written = stale
