"""All sources together: slow, broken and wrong ones do not get in the way of the others."""

from __future__ import annotations

import functools
import socket
import subprocess
import sys
from typing import TYPE_CHECKING, ParamSpec

import pytest
import trio

from swimring.discovery import Finder, Seeds, StaticSeeds
from swimring.identity import Address
from swimring.net import SocketNetwork
from swimring.testing import SimulatedNetwork, open_simulated_network, run_simulation
from tests.support.simulation.awkward_outcomes import OUTCOMES

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

pytestmark = pytest.mark.slow

P = ParamSpec("P")
A, B, C = Address("a", 7979), Address("b", 7979), Address("c", 7979)


class Changing:
    """A source that answers one thing after the other: addresses, an error, or after so many seconds."""

    def __init__(self, *answers: Sequence[Address] | BaseException | float) -> None:
        self._answers = list(answers)

    def __repr__(self) -> str:
        return "<Changing>"

    async def addresses(self) -> Sequence[Address]:
        await trio.lowlevel.checkpoint()
        answer = self._answers.pop(0)
        if isinstance(answer, BaseException):
            raise answer
        if isinstance(answer, float):
            await trio.sleep(answer)
            return ()
        return answer


def simulated(scenario: Callable[[SimulatedNetwork], Awaitable[None]]) -> Callable[[], None]:
    async def main() -> None:
        async with open_simulated_network() as network:
            for host in "abc":
                network.at(host)
            await scenario(network)

    return functools.wraps(scenario, assigned=("__name__", "__doc__"))(lambda: run_simulation(main, seed=1))


def test_our_own_address_is_left_out_by_whatever_name_it_is_found() -> None:
    async def scenario(network: SimulatedNetwork) -> None:
        network.set_name("ring.example", "a", "b")
        network.set_name("me.example", "a")
        sources: list[Seeds] = [StaticSeeds([Address("ring.example", 7979)]), Changing([A, C])]
        finder = Finder(sources, network=network.at("a"), own=[Address("0.0.0.0", 7979), Address("me.example", 7979)])
        assert await finder.addresses() == (B, C)

    simulated(scenario)()


def test_the_last_result_of_a_source_stays_valid_while_it_fails(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(network: SimulatedNetwork) -> None:
        broken = Changing([B], OSError("no route"), ZeroDivisionError(), SystemExit(2), [C], OSError("again"))
        finder = Finder([broken, Changing(*([[A]] * 6))], network=network.at("a"), own=[])
        assert [await finder.addresses() for _ in range(6)] == [*[(B, A)] * 4, (C, A), (C, A)]

    simulated(scenario)()
    complaints = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert [line.rpartition(": ")[2] for line in complaints] == ["no route", "again"]  # one line for one failure


@pytest.mark.parametrize("outcome", ["broken text", "refusal without fields", "stray", "stray and a bug"])
def test_an_awkward_error_of_a_source_is_a_failure_like_any_other(outcome, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(network: SimulatedNetwork) -> None:
        finder = Finder([Changing([B], OUTCOMES[outcome].make())], network=network.at("a"), own=[])
        assert [await finder.addresses() for _ in range(2)] == [(B,), (B,)]

    simulated(scenario)()
    assert "<Changing> fails" in caplog.text


def test_host_names_are_looked_up_again_each_time_and_addresses_come_once() -> None:
    async def scenario(network: SimulatedNetwork) -> None:
        finder = Finder([StaticSeeds([B, Address("ring.example", 7979)])], network=network.at("c"), own=[])
        assert await finder.addresses() == (B,)
        network.set_name("ring.example", "a")
        assert await finder.addresses() == (B, A)
        network.set_name("ring.example", "b", "c")
        assert await finder.addresses() == (B, C)

    simulated(scenario)()


class FlakyResolver(SocketNetwork):
    """Fails its look-ups in turn as given, then returns a loopback address."""

    def __init__(self, *failures: int | None) -> None:
        self._failures = list(failures)

    async def resolve(self, address: Address) -> list[Address]:
        await trio.lowlevel.checkpoint()
        if self._failures and (failure := self._failures.pop(0)) is not None:
            raise socket.gaierror(failure, "injected")
        return [Address("127.0.0.1", address.port)]


async def test_while_the_dns_is_down_the_last_addresses_of_a_name_stay(caplog: pytest.LogCaptureFixture) -> None:
    down, gone = socket.EAI_AGAIN, socket.EAI_NONAME
    finder = Finder([StaticSeeds([A])], network=FlakyResolver(None, down, down, gone, down, None, down), own=[])
    here = (Address("127.0.0.1", 7979),)
    assert [await finder.addresses() for _ in range(7)] == [here, here, here, (), (), here, here]
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert [line.partition(",")[0] for line in warnings] == ["the look-up of a fails"] * 3  # one for each outage


def test_a_slow_source_is_waited_for_five_seconds() -> None:
    async def scenario(network: SimulatedNetwork) -> None:
        finder = Finder([Changing([B], 60.0), Changing([A], [C])], network=network.at("a"), own=[])
        assert await finder.addresses() == (B, A)
        before = trio.current_time()
        assert await finder.addresses() == (B, C)
        assert trio.current_time() - before == pytest.approx(5)

    simulated(scenario)()


def test_a_source_with_invalid_results_counts_as_failing(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(network: SimulatedNetwork) -> None:
        finder = Finder([Changing(["a:7979"]), Changing([B])], network=network.at("a"), own=[])  # type: ignore[list-item] # that is the point
        assert await finder.addresses() == (B,)

    simulated(scenario)()
    assert "<Changing> fails" in caplog.text


def test_the_first_1024_addresses_of_a_source_count() -> None:
    async def scenario(network: SimulatedNetwork) -> None:
        many = [Address("a", port) for port in range(1, 3000)]
        finder = Finder([Changing(many)], network=network.at("b"), own=[])
        assert await finder.addresses() == tuple(many[:1024])

    simulated(scenario)()


@pytest.mark.slow
def test_srv_records_without_the_extra_name_the_command_that_installs_it() -> None:
    program = """
import sys
sys.modules["dns"] = None
import swimring, trio
async def main():
    async with swimring.open_node(cluster="c", listen="127.0.0.1:0", join=["dns+srv://x.example"]):
        pass
trio.run(main)
"""  # in a new process, since a lazy name stays bound once it is used
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "MissingExtra" in done.stderr
    assert "pip install '/path/to/swimring[dns]'" in done.stderr


def test_the_log_names_a_seed_that_is_no_address_and_the_error_inside_a_group(caplog) -> None:
    async def scenario(network: SimulatedNetwork) -> None:
        sources = [Changing(["b:7979"]), Changing(ExceptionGroup("tasks", [OSError("no route"), KeyError()]))]
        await Finder(sources, network=network.at("a"), own=[]).addresses()

    simulated(scenario)()
    assert "'b:7979', which is no Address" in caplog.text
    assert "no route" in caplog.text
