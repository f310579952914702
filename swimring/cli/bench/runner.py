"""Make the calls of a plan over one client, as a closed loop or at a fixed rate.

At a fixed rate, each call has a due time, whether earlier calls are answered or not, and its latency counts from then.
So if a cluster stalls for a second, all calls of that second are late, and not only those that were in flight.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final
lazy import random

import anyio

lazy from swimring.client import Mesh

from .results import CallStats
lazy from .plan import Plan

NO_ANSWER: Final = "no answer"
"""The kind of error of a call that is not answered in time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadResult:
    """Measurements of one load.

    Attributes:
        stats: the calls after the warm-up.
        seconds: duration after the warm-up.
        retries: attempts beyond the first of each call.
        cpu_share: share of one processor that this process used. Near 1, this process limits the rate.
        nodes_cpu: seconds of CPU time that the nodes used for a call; None if that is unknown.
    """

    stats: CallStats
    seconds: float
    retries: int
    cpu_share: float
    nodes_cpu: float | None = None

    @property
    def rate(self) -> float:
        """Successful calls per second."""
        return self.stats.succeeded / self.seconds if self.seconds else 0.0


class Load:
    """One run of a plan."""

    def __init__(
        self,
        plan: Plan,
        client: Mesh,
        *,
        rng: random.Random,
        nodes_cpu: Callable[[], float | None] = lambda: None,
    ) -> None:
        """Prepare a run; `nodes_cpu` returns the seconds of CPU time that the nodes have used so far."""
        self.stats = CallStats()
        self._plan = plan
        self._client = client
        self._nodes_cpu = nodes_cpu
        self._next_key = plan.key_chooser(rng)
        self._made = 0
        self._began = self._until = 0.0
        self._stopped = False

    @property
    def progress(self) -> float:
        """The finished part of the current phase, from 0 to 1."""
        plan = self._plan
        passed = anyio.current_time() - self._began
        timed = passed / plan.seconds if plan.seconds else 1.0
        return min(1.0, max(0.0, timed, self.stats.calls / plan.calls if plan.calls else 0.0))

    def stop(self) -> None:
        """Make no further calls. Calls in flight are completed."""
        self._stopped = True

    async def run(self) -> LoadResult:
        """Warm up, make the calls, and return when all of them have ended."""
        if self._plan.warm_up:
            await self._make_calls(self._plan.warm_up, None)
        self.stats = CallStats()
        retries = self._client.counters()["retries"]
        cpu = _own_cpu()
        nodes_before = self._nodes_cpu()
        began = anyio.current_time()
        await self._make_calls(self._plan.seconds, self._plan.calls)
        seconds = anyio.current_time() - began
        nodes_after = self._nodes_cpu()
        nodes_cpu = None
        if nodes_before is not None and nodes_after is not None and self.stats.calls:
            nodes_cpu = (nodes_after - nodes_before) / self.stats.calls
        return LoadResult(
            stats=self.stats,
            seconds=seconds,
            retries=self._client.counters()["retries"] - retries,
            cpu_share=(_own_cpu() - cpu) / seconds,
            nodes_cpu=nodes_cpu,
        )

    async def _make_calls(self, seconds: float, calls: int | None) -> None:
        self._began = anyio.current_time()
        self._made = 0
        self._until = self._began + seconds
        async with anyio.create_task_group() as tasks:
            for _ in range(self._plan.concurrency):
                tasks.start_soon(self._call_repeatedly, calls)

    async def _call_repeatedly(self, calls: int | None) -> None:
        rate = self._plan.rate
        while not self._stopped and (calls is None or self._made < calls):
            due = anyio.current_time() if rate is None else self._began + self._made / rate
            if due >= self._until:
                return
            self._made += 1
            if rate is not None:
                await anyio.sleep_until(due)
            await self._call(due)

    async def _call(self, due: float) -> None:
        plan = self._plan
        key = self._next_key()
        message = {"ns": plan.service, "cmd": plan.cmd, **plan.fields}
        if key is not None:
            message["key"] = key
        error: str | None = NO_ANSWER
        with anyio.move_on_after(plan.within):
            error = await self._request(message)
        self.stats.record(anyio.current_time() - due, error)

    async def _request(self, message: dict[str, Any]) -> str | None:
        """Make a call and return the kind of its error. A `TimeoutError` of the handler is one, too."""
        try:
            await self._client.request(message, idempotent=self._plan.idempotent)
        except Exception as failure:  # noqa: BLE001 - any outcome of a call is counted
            return str(getattr(failure, "type_name", "") or type(failure).__name__)
        return None


def _own_cpu() -> float:
    spent = os.times()
    return spent.user + spent.system
