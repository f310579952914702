"""The whole stack of a waiting task. Trio's own walk ends at a generator that resumes a coroutine by hand."""

from __future__ import annotations

from types import FrameType, SimpleNamespace
from typing import Any, Final

_DRIVERS: Final = {"run_in_steps": "running", "_releasing": "program"}
"""Such generators of swimring, each with the variable that holds its coroutine."""


def await_frames(task: Any) -> list[tuple[FrameType, int]]:
    """Return the frames in which a task of Trio waits, the outermost first, each with its line."""
    frames = list(task.iter_await_frames())  # unlike `cr_await`, this leads through async generators
    while frames and (variable := _DRIVERS.get(frames[-1][0].f_code.co_name)):
        driver, _ = frames.pop()
        frames += type(task).iter_await_frames(SimpleNamespace(coro=driver.f_locals.get(variable)))
    return frames
