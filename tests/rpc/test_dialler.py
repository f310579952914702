"""How a dial is settled, and what its failure causes."""

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from swimring.mux import RefusalCode
from tests.support.calls.manual_peer import open_bench
from tests.support.membership.member_table import member


async def test_a_dial_is_settled_by_the_connection_of_either_side_and_counts_until_its_own_ends(autojump_clock):
    async with open_bench() as bench:
        dialler = bench.pool.dialler
        silent = await bench.dial(greets=False)
        dial = dialler.in_flight["peer"]
        bench.pool.dial_again(member("peer"))
        await bench.accept()
        assert (dial.settled.is_set(), dial.error, dialler.in_flight, dialler.count) == (True, "", {}, 1)
        await silent.stream.aclose()
        await wait_all_tasks_blocked()
        assert (dialler.count, bench.lost) == (0, [])


@pytest.mark.parametrize(("is_connected", "lost"), [(False, ["peer"]), (True, [])])
async def test_a_failed_dial_raises_a_suspicion_unless_another_connection_serves(autojump_clock, is_connected, lost):
    async with open_bench() as bench:
        if is_connected:
            await bench.accept()
        bench.pool.dial_again(member("peer"))
        await wait_all_tasks_blocked()
        assert (bench.dials, bench.lost, bench.pool.dialler.in_flight) == (1, lost, {})


@pytest.mark.parametrize("refuses", [True, False])
async def test_only_a_dial_without_an_answer_may_be_blocked(autojump_clock, refuses):
    async with open_bench() as bench:
        peer = await bench.dial(greets=False)
        dial = bench.pool.dialler.in_flight["peer"]
        if refuses:
            peer.session.refuse(RefusalCode.SECRET, "another secret")
            await peer.write()
        await dial.settled.wait()
        assert (dial.is_refused, dial.may_be_blocked) == (refuses, not refuses)


@pytest.mark.parametrize(("is_suspect", "expected"), [(False, [12, 72]), (True, [])])
async def test_a_living_member_that_takes_no_connection_is_logged_once_a_minute(
    autojump_clock, caplog, is_suspect, expected
):
    logged_at = []
    async with open_bench(member=member, is_suspect=lambda _name: is_suspect) as bench:
        for second in range(0, 80, 6):
            caplog.clear()
            bench.pool.dial_again(member("peer"))
            await trio.sleep(6)
            logged_at += [second for record in caplog.records if record.event == "connection.blocked"]
    assert logged_at == expected
