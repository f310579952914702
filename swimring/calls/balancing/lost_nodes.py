"""Whether the process of a node has ended, after its connection was lost under a call.

A process that is gone leaves a machine that answers: it refuses the connection, or another generation runs there.
Silence proves nothing. A lost machine answers nothing, and the kernel of a paused process accepts connections that no
hello follows. Both happen to calls that did not cause them.
"""

from typing import Final, Protocol

from swimring._internal.error_codes import ErrorCode, code_of
from swimring.calls.tasks.event_loop import EventLoop
from swimring.errors import Unreachable
from swimring.identity import Address, Generation, NodeId
from swimring.swim import Member, Status

SETTLED_WITHIN: Final = 1.0
"""Seconds in which the machine of a lost node has to answer."""
HELLO_REFUSED: Final = "refused by the peer"
"""Begins the reason of a connection that the other side refused in the handshake."""

_PAUSE: Final = 0.05


class NodeProbe(Protocol):
    """The members and connections that `has_died` needs."""

    def member(self, name: str) -> Member | None:
        """Return the record of a member, also of one that is dead or has left."""

    async def knock(self, address: Address) -> None:
        """Connect over plain TCP, and hang up.

        Raises:
            ConnectionRefusedError: the machine answered, and no process listens.
            OSError: any other failure.
        """

    async def running_generation(self, member: Member) -> Generation:
        """Return the generation that says hello at the address of ``member``, even if it is declared dead.

        Raises:
            Unreachable: none does (now).
        """


async def has_died(node: NodeId, probe: NodeProbe, event_loop: EventLoop) -> bool:
    """Return whether the process of ``node`` is known to have ended. It takes at most `SETTLED_WITHIN`."""
    member = probe.member(node.name)
    if member is None or member.status is Status.LEFT:
        return False
    if member.generation > node.generation:
        return True
    with event_loop.scope(deadline=event_loop.now() + SETTLED_WITHIN):
        try:
            await probe.knock(member.address)
        except OSError as error:
            return isinstance(error, ConnectionRefusedError)
        return await _wait_hello(node, probe, event_loop)
    return False


async def _wait_hello(node: NodeId, probe: NodeProbe, event_loop: EventLoop) -> bool:
    """Return whether the process that accepts connections for ``node`` is another one. Wait for one that is silent.

    A member that is declared dead is asked, too: after a partition it may live.
    """
    while True:
        member = probe.member(node.name)
        if member is None:
            return False
        try:
            return await probe.running_generation(member) > node.generation
        except Unreachable as error:
            if code_of(error) in {ErrorCode.HELLO_REFUSED, ErrorCode.LASTING_REFUSAL}:
                return False
            pause = event_loop.now() + (error.retry_after or _PAUSE)
        # A sleep: nothing sets this event.
        with event_loop.scope(deadline=pause):
            await event_loop.event().wait()
