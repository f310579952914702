"""Removal of the exception groups that nurseries put around a single error."""

from collections.abc import Iterator
from contextlib import contextmanager

from swimring._internal.nested_errors import leaves_of, single_error


class BlockOutcome:
    """The error of a user's block, to be distinguished from the groups that nurseries put around it."""

    def __init__(self) -> None:
        self.error: BaseException | None = None

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Record the error of the user's block, which runs inside this one."""
        try:
            yield
        except BaseException as error:
            self.error = error
            raise


@contextmanager
def unwrap_single_error() -> Iterator[BlockOutcome]:
    """Raise the single error of a group without the group. A group of several errors passes unchanged.

    A group that the block itself raised counts as one error.
    """
    block = BlockOutcome()
    try:
        yield block
    except BaseExceptionGroup as group:
        error = _unwrapped(group, block.error)
        if error is group:
            raise
        context = error.__context__
        try:
            raise error
        finally:
            # Keep the original context: the groups would only add noise to the traceback.
            error.__context__ = context


def _unwrapped(group: BaseExceptionGroup[BaseException], own: BaseException | None) -> BaseException:
    # Cancel scopes rebuild the groups that pass through them. Only the leaves stay the same objects.
    if own is not None and list(map(id, leaves_of(group))) == list(map(id, leaves_of(own))):
        return own
    return single_error(group)
