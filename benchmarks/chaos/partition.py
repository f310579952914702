"""Partition five nodes under load: both sides serve; afterwards the owner with the later fence keeps each key."""

from __future__ import annotations

import secrets
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any

import trio

from swimring.swim import PROFILES
from tests.support.system.network_namespaces import open_wires, why_not

from .fleet import Broken, open_fleet
from .load_client import Asker, open_asker
from .scenarios import NODES, Found, Plan, failures

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.support.system.network_namespaces import Wires

    from .fleet import Fleet

LEFT = ("n1", "n2")
RIGHT = ("n3", "n4", "n5")
ASKERS = ("asker5", "asker6")
PORT = 7979
PATIENCE = 10.0
"""Seconds after one reconnection interval within which all nodes have to see each other again."""
_SIDES = ("left", "left", "right", "right", "right", "left", "right")  # five nodes and two load generators


async def partition(plan: Plan) -> Found:
    """Cut the link, serve on both sides, and restore it."""
    if (reason := why_not()) is not None:
        return Found(name="partition", figures={"skipped": reason})
    with open_wires(_SIDES) as wires:
        async with AsyncExitStack() as stack:
            cluster = f"chaos-{secrets.token_hex(4)}"
            fleet = await stack.enter_async_context(
                open_fleet(cluster, "benchmarks.chaos.counter_service:app", options=("--insecure",))
            )
            await _start(fleet, wires)
            left, right = [
                await stack.enter_async_context(
                    open_asker(
                        cluster,
                        "counter",
                        fleet.addresses,
                        name=name,
                        listen=f"{wires.host(number)}:{PORT}",
                        prefix=wires.place(number),
                    )
                )
                for number, name in enumerate(ASKERS, NODES)
            ]
            return await _Cut(plan, wires, left, right).run()
    raise AssertionError("unreachable")


async def _start(fleet: Fleet, wires: Wires) -> None:
    addresses = [f"{wires.host(number)}:{PORT}" for number in range(NODES)]
    for number, address in enumerate(addresses):
        (member,) = fleet.plan([address], prefix=wires.place(number))
        await member.start()


class _Cut:
    """One partition from start to end."""

    def __init__(self, plan: Plan, wires: Wires, left: Asker, right: Asker) -> None:
        self._plan = plan
        self._wires = wires
        self._left = left
        self._right = right
        self._sides = (("left", left, LEFT), ("right", right, RIGHT))
        self.figures: dict[str, Any] = {}
        self.broken: list[str] = []

    async def run(self) -> Found:
        for asker in (self._left, self._right):
            await asker.do("settled", names=[*LEFT, *RIGHT])
        await self._right.do("touch", keys=self._plan.keys)
        await self._cut_under_load()
        expected = await self._serve()
        self._wires.mend()
        began = trio.current_time()
        for asker in (self._left, self._right):
            await asker.do("settled", names=[*LEFT, *RIGHT])
        self.figures["whole_again_after"] = healed = trio.current_time() - began
        limit = PROFILES["local"].heal_interval + PATIENCE
        if healed > limit:
            self.broken.append(f"the sides needed {healed:.1f} s to reconnect, not {limit:.0f}")
        await self._compare(expected)
        return Found(
            name="partition",
            figures=self.figures,
            targets={"whole_again_after": f"{limit:.0f}"},
            broken=self.broken,
        )

    async def _cut_under_load(self) -> None:
        """Make calls on both sides before and after the cut, and record waits and failures."""
        plan = self._plan
        calls = {"keys": plan.keys, "rate": plan.rate, "reads": 0.5, "patience": (30.0, 60.0), "seed": plan.seed}
        for _, asker, _ in self._sides:
            await asker.do("begin", **calls, others=ASKERS)
        await trio.sleep(plan.pause)
        self._wires.cut()
        async with trio.open_nursery() as nursery:
            for side in self._sides:
                nursery.start_soon(self._agree, *side)
            await trio.sleep(20.0 if plan.quick else 60.0)
        for name, asker, _ in self._sides:
            load = await asker.do("end")
            shown = ("calls", "failed", "failed_idempotent", "p50", "p99", "worst")
            self.figures |= {f"{name}_{what}": load[what] for what in shown}
            self.broken += [f"{name}: {text}" for text in failures(load, allow_maybe=True)]

    async def _agree(self, name: str, asker: Asker, nodes: Sequence[str]) -> None:
        self.figures[f"{name}_agreed_after"] = await asker.do("settled", names=list(nodes))

    async def _serve(self) -> dict[str, tuple[int, int]]:
        """Increment every key on both sides; return the later fence of each key and the value on that side."""
        last: dict[str, tuple[int, int]] = {}
        for name, asker, _ in self._sides:
            self.figures[f"{name}_counted_all_in"] = await asker.do("touch", keys=self._plan.keys)
        for _, asker, nodes in self._sides:
            values = await asker.do("values", keys=self._plan.keys)
            fences = await asker.do("fences", names=list(nodes))
            for open_keys in fences.values():
                for key in open_keys.keys() & values.keys():  # others were deleted
                    last[key] = max(last.get(key, (0, 0)), (open_keys[key], values[key]))
        failed = [await asker.do("tally") for _, asker, _ in self._sides]
        self.broken += [f"calls failed long after the wire was cut: {one}" for one in failed if one]
        if len(last) != self._plan.keys:
            raise Broken(f"{len(last)} of {self._plan.keys} keys are open")
        return last

    async def _compare(self, expected: dict[str, tuple[int, int]]) -> None:
        await self._left.do("values", keys=self._plan.keys)  # opens all keys
        await self._quiet()  # an owner serves its own writes until it is offered the later ones of the other side
        values = await self._left.do("values", keys=self._plan.keys)
        for name, asker, _ in self._sides:
            found = await asker.do("find_returned")
            self.figures[f"{name}_deleted"] = found["deleted"]
            self.broken += found["returned"]
        owners: dict[str, list[str]] = {}
        for name, fences in (await self._left.do("fences", names=[*LEFT, *RIGHT])).items():
            for key in fences.keys() & values.keys():
                owners.setdefault(key, []).append(name)
        several = {key: names for key, names in owners.items() if len(names) > 1}
        self.figures["keys_with_one_owner"] = len(owners) - len(several)
        self.broken += [f"{key} has several owners: {names}" for key, names in list(several.items())[:10]]
        wrong = {key: value for key, value in values.items() if value != expected[key][1]}
        self.figures["keys_of_the_later_fence"] = len(values) - len(wrong)
        for key, value in list(wrong.items())[:10]:
            self.broken.append(f"{key} is {value}, and was {expected[key][1]} on the side of the later fence")

    async def _quiet(self) -> None:
        while True:
            told = await self._left.do("about", names=[*LEFT, *RIGHT])
            if not any(one["keys_left"] for one in told.values()):
                return
            await trio.sleep(0.5)
