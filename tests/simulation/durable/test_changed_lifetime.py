"""A change of ``forget_after`` revives no durable key that has expired, and ends none that is alive."""

from dataclasses import dataclass

import pytest
import trio

from swimring import Reminder, Request, Service
from swimring.testing import open_sim_cluster, run_simulation

pytestmark = pytest.mark.slow

MINUTE, HOUR, DAY = 60, 3600, 86_400
TOKENS = [f"token-{number}" for number in range(8)]


@dataclass
class Session:
    user: str = ""


class Program:
    def __init__(self, forget_after, *, lasting=None):
        self.app = app = Service("sessions")
        self.sessions = sessions = app.own_keys(Session, durable=True, forget_after=forget_after, find_by=["user"])
        others = app.own_keys(Session, durable=True, keys=lasting) if lasting else sessions

        def own(request):
            return (others if others.has(request.key) else sessions).of(request)

        @app.on("sign_in", once=True, cancellable=True)
        async def sign_in(request: Request, remind_in: int) -> None:
            own(request).state = Session("ada")
            if remind_in:
                await own(request).remind("greet", after=remind_in)

        @sessions.on_reminder("greet", once=False)
        async def greet(request: Request, reminder: Reminder) -> None:
            pass

        @app.on("user", idempotent=True)
        async def user(request: Request) -> str:
            return own(request).state.user

        self.sign_in, self.user = sign_in, user


CALLS = Program(None)


async def begin(cluster, forget_after, *, count=1, remind_in=0, **options):
    nodes = await cluster.start(count, Program(forget_after, **options).app)
    await trio.sleep(2 * HOUR)
    for token in TOKENS:
        await nodes[0].node.call(CALLS.sign_in, token, remind_in)
    return nodes


async def roll(cluster, old, program):
    [new] = await cluster.start(1, program.app)
    await cluster.settled()
    for node in old:
        await node.drain()
    return new


async def signed_in(node):
    return [token for token in TOKENS if await node.node.call(CALLS.user, token)]


@pytest.mark.parametrize("raised_to", [7 * DAY, None])
async def test_keys_that_have_expired_stay_expired_under_a_longer_lifetime(cluster, raised_to):
    old = await begin(cluster, HOUR, count=2)
    await trio.sleep(2 * HOUR)
    await old[0].node.call(CALLS.sign_in, TOKENS[0], 0)
    program = Program(raised_to)
    new = await roll(cluster, old, program)
    await trio.sleep(3 * HOUR)
    new = await roll(cluster, [new], program)  # the new program has not moved the watermark back
    assert [key async for key in new.node.keys(program.sessions)] == TOKENS[:1]
    assert list((await new.node.find(program.sessions, {"user": "ada"})).states) == TOKENS[:1]
    assert await signed_in(new) == TOKENS[:1]


def test_the_rows_of_expired_keys_are_purged_after_forget_after_was_removed():
    async def main():
        async with open_sim_cluster() as cluster:
            old = await begin(cluster, HOUR)
            await trio.sleep(2 * HOUR)
            await old[0].node.call(CALLS.sign_in, TOKENS[0], 0)
            await roll(cluster, old, Program(None))
            await trio.sleep(9 * DAY)
            return list(cluster.database.rows)

    assert run_simulation(main, seed=0) == [("sessions", TOKENS[0].encode())]


async def raised(cluster):
    old = await begin(cluster, HOUR)
    await trio.sleep(50 * MINUTE)
    return await roll(cluster, old, Program(7 * DAY))


async def removed(cluster):
    old = await begin(cluster, HOUR)
    await trio.sleep(50 * MINUTE)
    return await roll(cluster, old, Program(None))


async def both_values_run_for_hours(cluster):
    old = await begin(cluster, HOUR, count=2)
    canary = await cluster.start(1, Program(7 * DAY).app)
    await trio.sleep(3 * HOUR)
    return await roll(cluster, [*old, *canary], Program(7 * DAY))


async def a_mistyped_value_is_taken_back(cluster):
    old = await begin(cluster, 7 * DAY)
    await trio.sleep(3 * HOUR)
    canaries = await cluster.start(3, Program(MINUTE).app)
    await trio.sleep(10 * MINUTE)
    return await roll(cluster, [*canaries, *old], Program(7 * DAY))


async def a_canary_with_a_mistyped_value_is_cut_off(cluster):
    old = await begin(cluster, 7 * DAY)
    await trio.sleep(3 * HOUR)
    [canary] = await cluster.start(1, Program(MINUTE).app)
    with cluster.partition(canary, old):
        await trio.sleep(5 * MINUTE)
        canary.crash()
    return await roll(cluster, old, Program(7 * DAY))


async def a_reminder_has_kept_the_keys(cluster):
    old = await begin(cluster, HOUR, remind_in=5 * HOUR)
    await trio.sleep(4 * HOUR)
    return await roll(cluster, old, Program(7 * DAY))


async def declarations_are_merged(cluster):
    [old] = await begin(cluster, HOUR, lasting="token-*")
    await trio.sleep(3 * HOUR)
    await old.drain()
    return await roll(cluster, [], Program(None))


@pytest.mark.parametrize(
    "change",
    [
        raised,
        removed,
        both_values_run_for_hours,
        a_mistyped_value_is_taken_back,
        a_canary_with_a_mistyped_value_is_cut_off,
        a_reminder_has_kept_the_keys,
        declarations_are_merged,
    ],
)
def test_living_keys_outlast_a_change(change):
    async def main():
        async with open_sim_cluster() as cluster:
            last = await change(cluster)
            await trio.sleep(3 * HOUR)
            return await signed_in(last)

    assert run_simulation(main, seed=0) == TOKENS


def stored(cluster):
    return sorted(key.decode() for service, key in cluster.database.rows if service == "sessions")


@pytest.mark.parametrize(
    ("first", "right"), [(90 * DAY,) * 2, (HOUR, 90 * DAY), (None, None)], ids=["as ever", "after a raise", "the first"]
)
def test_a_mistyped_lifetime_purges_no_row_for_eight_days_although_it_is_rolled_back(first, right):
    async def main():
        async with open_sim_cluster() as cluster:
            one = await roll(cluster, await begin(cluster, first), Program(right))
            await trio.sleep(20 * DAY)
            for forget_after in 900, 90, 90, right:
                one = await roll(cluster, [one], Program(forget_after))
                await trio.sleep(3 * MINUTE)
            await trio.sleep(8 * DAY - HOUR)
            assert stored(cluster) == TOKENS
            await trio.sleep(3 * HOUR)
            assert stored(cluster) == []

    run_simulation(main, seed=0)


@pytest.mark.parametrize(("deployed", "left"), [(30 * DAY, ["late"]), (HOUR, [])])
def test_rows_are_erased_eight_days_after_their_keys_have_expired_although_the_lifetime_changes(deployed, left):
    async def main():
        async with open_sim_cluster() as cluster:
            [one] = await begin(cluster, 8 * HOUR)
            await trio.sleep(7 * DAY + 6 * HOUR)
            await one.node.call(CALLS.sign_in, "late", 0)
            await trio.sleep(3 * HOUR)
            one = await roll(cluster, [one], Program(deployed))
            await trio.sleep(DAY + 2 * HOUR)
            assert stored(cluster) == ["late"]
            await roll(cluster, [one], Program(deployed))
            await trio.sleep(7 * DAY)
            assert stored(cluster) == left

    run_simulation(main, seed=0)


def test_a_time_without_nodes_delays_no_purge():
    async def main():
        async with open_sim_cluster() as cluster:
            [one] = await begin(cluster, HOUR)
            await one.drain()
            await trio.sleep(9 * DAY)
            await one.restart()
            await trio.sleep(2 * MINUTE)
            assert stored(cluster) == []

    run_simulation(main, seed=0)


@pytest.mark.parametrize(("count", "warnings"), [(23, 0), (24, 1), (30, 1)])
async def test_a_node_without_space_for_its_lifetimes_starts_and_warns_once(cluster, caplog, count, warnings):
    services = [Service(f"service{number:03}") for number in range(count)]
    for service in services:
        service.own_keys(int, durable=True, forget_after=HOUR)
    await cluster.start(2, *services)
    await cluster.settled()
    assert [getattr(record, "event", "") for record in caplog.records].count("node.no_lifetimes") == 2 * warnings
