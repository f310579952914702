"""The law of ``own.send``, for each shape of traffic at each limit.

Once the faults have ended, every accepted call has arrived once and in order, or a finding names its line. No key
hangs, and the cluster returns to idle. Only traffic that multiplies in a cycle may need the finding.
"""

import itertools
from collections import Counter
from dataclasses import dataclass, field

import pytest
import trio

from swimring import ConfigError, Request, Service
from swimring.state import MAX_ANSWERS_BYTES, MAX_ERROR, MAX_REMINDERS, MAX_STATE_BYTES
from tests.support.monitoring.admin_ports import start_ports

PLACES = {"durable": {"durable": True}, "replicas": {"replicas": 1}}
SHAPES = {  # by sender, the routes over which it spreads its calls. Each letter is a key
    "chain": {"a": ["bcd"]},
    "cycle": {"a": ["ba"], "b": ["ab"]},
    "fan-in": {"a": ["d"], "b": ["d"], "c": ["d"]},
    "fan-out": {"a": list("bcdefghijklmnopqrstuvwxyz")},
}
LOADS = ["few", "below count", "at count", "below size", "at size"]
ANSWERS = {  # the bytes of a result, and the characters of an error
    "small": (1, 10),
    "at limit": (MAX_ANSWERS_BYTES - 3, MAX_ERROR - len("ValueError: ")),
    "beyond": (MAX_ANSWERS_BYTES, 10 * MAX_ERROR),
}
QUICK = [
    ("durable", "chain", "few", "beyond"),
    ("durable", "cycle", "at size", "small"),
    ("durable", "fan-out", "below size", "at limit"),
    ("replicas", "cycle", "below size", "beyond"),
    ("replicas", "fan-in", "at size", "at limit"),
    ("replicas", "chain", "few", "small"),
]


@dataclass
class Ledger:
    sent: dict[str, int] = field(default_factory=dict)
    """By receiver, the number of calls."""
    arrived: dict[str, int] = field(default_factory=dict)
    disorders: int = 0


class Relay:
    """Keys that number their calls, and pass each one on along its route ``copies`` times."""

    def __init__(self, place, answer, copies=1):
        self.app = app = Service("relay")
        ledgers = app.own_keys(Ledger, sends=True, **PLACES[place])
        result_size, error_size = ANSWERS[answer]
        self.is_failing = True

        async def send(own, route, size):
            number = own.state.sent.get(route[0], 0)
            await own.send(take, route[0], str(own.key), number, route[1:], bytes(size))
            own.state.sent[route[0]] = number + 1

        async def fill(own, routes, size):
            for _ in range(MAX_REMINDERS + 100):
                try:
                    await send(own, next(routes), size)
                except ConfigError:
                    return
            assert place == "durable", "only such a key has an overflow"

        @app.on("begin", once=True, cancellable=True)
        async def begin(request: Request, routes: list[str], load: str) -> None:
            own, each_route = ledgers.of(request), itertools.cycle(routes)
            if load == "at count":
                await fill(own, each_route, 0)
            elif load == "at size":  # up to less than the least call
                for power in range(17, 0, -1):
                    await fill(own, each_route, 2**power)
            else:
                count, size = {
                    "few": (20, 10),
                    "below count": (MAX_REMINDERS - 1, 0),
                    "below size": (4, MAX_STATE_BYTES // 4 - 200),
                }[load]
                for _ in range(count):
                    await send(own, next(each_route), size)

        @app.on("take", once=True, cancellable=True)
        async def take(request: Request, sender: str, number: int, route: str, load: bytes) -> bytes:
            if self.is_failing:
                raise ValueError("\N{HOURGLASS}" * error_size)
            own = ledgers.of(request)
            own.state.disorders += number != own.state.arrived.get(sender, 0)
            own.state.arrived[sender] = own.state.arrived.get(sender, 0) + 1
            for _ in range(copies if route else 0):
                await send(own, route, len(load))
            return bytes(result_size)

        @app.on("show", once=True)  # it writes
        async def show(request: Request) -> Ledger:
            return ledgers.of(request).state

        self._begin, self._show = begin, show

    async def begin(self, cluster, shape, load):
        self.port, *_ = await start_ports(cluster, 3, self.app)
        self._keys = sorted({*SHAPES[shape], *"".join(itertools.chain(*SHAPES[shape].values()))})
        for sender, routes in SHAPES[shape].items():
            await self.port.node.call(self._begin, sender, routes, load)

    async def missing(self):
        """Return by sender and receiver how many calls have not arrived, after a write of each key."""
        missing = Counter()
        for key in self._keys:
            with trio.fail_after(10):
                ledger = await self.port.node.call(self._show, key)
            assert ledger.disorders == 0
            missing.update({(key, receiver): count for receiver, count in ledger.sent.items()})
            missing.subtract({(sender, key): count for sender, count in ledger.arrived.items()})
        return {line: count for line, count in missing.items() if count}


CELLS = [
    pytest.param(place, shape, load, answer, marks=() if (place, shape, load, answer) in QUICK else pytest.mark.release)
    for place, shape, load, answer in itertools.product(PLACES, SHAPES, LOADS, ANSWERS)
    if "count" not in load or answer == ("beyond" if shape == "fan-out" else "small")  # thousands of calls take long
]


@pytest.mark.parametrize(("place", "shape", "load", "answer"), CELLS)
async def test_each_accepted_call_arrives_once_and_in_order(cluster, place, shape, load, answer):
    relay = Relay(place, answer)
    await relay.begin(cluster, shape, load)
    await trio.sleep(1.5)
    assert {sender for sender, _ in await relay.missing()} == set(SHAPES[shape])
    relay.is_failing = False
    await trio.sleep(1.52)  # the second retry has just begun
    victim = next(one for one in (*map(cluster.owner_of, "abcd"), *cluster.running) if one is not relay.port.member)
    victim.crash()
    await cluster.settled(sent_calls=True)
    assert await relay.missing() == {}
    assert "sent" not in await relay.port.findings()
    await cluster.nothing_left()


async def test_durable_keys_whose_traffic_multiplies_in_a_cycle_do_not_jam(cluster):
    relay = Relay("durable", "small", copies=3)
    await relay.begin(cluster, "cycle", "below size")
    relay.is_failing = False
    await cluster.settled(sent_calls=True)
    assert await relay.missing() == {}


async def test_a_jam_that_no_reserve_prevents_is_a_finding_and_its_keys_answer(cluster):
    relay = Relay("replicas", "small", copies=3)
    await relay.begin(cluster, "cycle", "at size")
    relay.is_failing = False
    await trio.sleep(10)
    assert set(await relay.missing()) == {("a", "b"), ("b", "a")}
    _, *named = (await relay.port.findings())["sent"]
    assert sorted(named) == ["key a of relay", "key b of relay"]
