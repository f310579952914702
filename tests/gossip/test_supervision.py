"""Supervision of tasks: a crash is reported, the task restarts with growing pauses, and a broken one ends the node."""

from __future__ import annotations

import pytest
import trio

from swimring.errors import NameConflict
from swimring.gossip.gossiper import supervise
from swimring.instrument import Instruments
from tests.support.membership.gossip_nodes import Recorder, simulated


@simulated
async def test_a_task_that_crashes_is_restarted_after_a_pause() -> None:
    recorder = Recorder()
    starts: list[float] = []

    async def duty() -> None:
        starts.append(trio.current_time() - began)
        if len(starts) < 4:
            raise ValueError("a bug")
        await trio.lowlevel.checkpoint()

    began = trio.current_time()
    await supervise("prober", duty, Instruments([recorder]))
    assert starts == pytest.approx([0, 0.1, 0.3, 0.7])
    assert [(name, str(error)) for name, error in recorder.failed_duties] == [("prober", "a bug")] * 3


@simulated
async def test_a_task_that_always_crashes_ends_the_node() -> None:
    async def duty() -> None:
        await trio.lowlevel.checkpoint()
        raise ValueError("a bug")

    with pytest.raises(ValueError, match="a bug"):
        await supervise("prober", duty, Instruments())


@simulated
async def test_occasional_crashes_are_always_survived() -> None:
    starts = 0

    async def duty() -> None:
        nonlocal starts
        starts += 1
        await trio.sleep(61)
        if starts < 50:
            raise ValueError("a rare bug")

    await supervise("prober", duty, Instruments())
    assert starts == 50


@pytest.mark.parametrize("error", [NameConflict("taken"), trio.ClosedResourceError("gone")])
@simulated
async def test_a_task_without_socket_or_name_is_not_restarted(error: Exception) -> None:
    async def duty() -> None:
        await trio.lowlevel.checkpoint()
        raise error

    with pytest.raises(type(error)):
        await supervise("prober", duty, Instruments())
