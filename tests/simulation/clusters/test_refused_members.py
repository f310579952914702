"""Members that gossip but are refused: no call hangs, no node ends, and no stored key reads as new."""

from contextlib import nullcontext

import pytest
import trio

from swimring import CallError, Service, recipes
from swimring.ownership.peers.refused_members import RefusedMembers
from swimring.recipes import WorkflowRun
from swimring.testing import allow
from tests.support.access.access_teams import (
    ACCESS,
    Teams,
    city,
    get,
    inventory,
    many,
    move,
    orders,
    put,
    shelves,
    stock,
    teams,  # noqa: F401 - a fixture
    who,
)

# ruff: noqa: F811 - the fixture

OLD_ID, NEW_ID = "spiffe://shop.test/ns/stock/sa/inventory", "spiffe://shop.test/new"
BOTH_IDS = ACCESS.replace(f'"{OLD_ID}"', f'["{OLD_ID}", "{NEW_ID}"]')
RUN_BY_ORDERS = ACCESS.replace('run_by = "inventory"', 'run_by = "orders"')
KEYS = [f"k{number}" for number in range(24)]


async def outcome(call, *, within=2):
    """Return the result or the error of a call without a deadline, which has to end at once."""
    began = trio.current_time()

    async def give_up():
        await trio.sleep(within + 1)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(give_up)
        try:
            result = await call
        except (CallError, PermissionError) as error:
            result = error
        nursery.cancel_scope.cancel()
    assert trio.current_time() - began <= within, "the call hangs"
    return result


async def collect(items):
    return sorted([one async for one in items])


async def enter(block):
    async with block as entered:
        return await anext(entered) if isinstance(entered, recipes.PrefixWatch) else None


async def filled(cluster, teams, count, *more):
    owners = await cluster.start(count, inventory, *more, tls=teams["inventory"])
    await cluster.settled()
    for key in KEYS:
        await owners[0].node.call(put, key, 7)
    await trio.sleep(2)
    cluster.stop_checks()
    return owners


async def add(cluster, tls, *services):
    (one,) = await cluster.start(1, inventory, *services, tls=tls, gradual=False)
    await trio.sleep(5)
    return one


def owned_by(node, name, prefix="new", service="inventory"):
    keys = [f"{prefix}{number}" for number in range(24)]
    found = [key for key in keys if node.lookup(key, service).name == name]
    assert found
    return found


async def with_revoked(cluster, teams, count, *more):
    """Return the right nodes, and one that has had keys and copies before its id was removed from their file."""
    rules = "".join(f'[services.{one.name}]\nrun_by = "inventory"\n' for one in more if one is not shelves)
    teams.write(BOTH_IDS + rules)
    (revoked,) = await cluster.start(1, inventory, *more, tls=teams.with_file(teams.issue("new", NEW_ID), teams.text))
    owners = await filled(cluster, teams, count, *more)
    teams.write(ACCESS + rules)
    for one in owners:
        await one.node.reload()
    return owners, revoked


@pytest.mark.parametrize("count", [1, 3])
async def test_beside_a_node_that_was_never_accepted_only_its_own_keys_fail(cluster, teams, count):
    owner, *_ = await filled(cluster, teams, count)
    node = owner.node
    wrong = await add(cluster, teams.unchecked("orders"))
    assert await outcome(collect(node.keys(stock))) == sorted(KEYS)
    assert {await outcome(node.call(put, key, 1)) for key in owned_by(node, node.name)} == {1}
    lost = owned_by(node, wrong.name)[0]
    for call in (node.call(put, lost, 1), enter(node.follow(many, lost))):
        assert f"swimring evict {wrong.name}" in str(await outcome(call))


async def test_calls_without_a_key_find_the_one_right_node_and_writes_keep_their_replicas(cluster, teams):
    owners = await filled(cluster, teams, 2)
    wrong = await cluster.start(5, inventory, tls=teams.unchecked("batch"), gradual=False)
    (caller,) = await cluster.start(1, orders, tls=teams["orders"])
    await trio.sleep(5)
    assert {await outcome(caller.node.call(who, None)) for _ in range(14)} == {"orders"}
    written = [key for number in range(100) if await outcome(caller.node.call(put, key := f"n{number}", 1)) == 1]
    for one in (owners[0], *wrong):
        one.crash()
    await cluster.settled()
    assert {await caller.node.call(get, key) for key in written} == {1}


@pytest.mark.parametrize("count", [1, 2])
async def test_calls_that_need_a_revoked_node_fail_at_once_and_go_on_after_its_eviction(cluster, teams, count):
    (owner, *_), revoked = await with_revoked(cluster, teams, count, shelves)
    node = owner.node
    advice = f"swimring evict {revoked.name}"
    refusal = await outcome(node.call(put, owned_by(node, node.name)[0], 1))
    assert (advice in str(refusal), refusal.maybe_executed) == (True, False)
    assert advice in str(await outcome(collect(node.keys(stock))))
    for key in owned_by(node, node.name, "k"):  # an open key needs only a replica
        result = await outcome(node.call(put, key, 7))
        assert result == 7 if count > 1 else advice in str(result)
    for key in owned_by(node, node.name, service="shelves"):  # the storage has the state of durable keys
        assert [await outcome(node.call(move, key, "Oslo")), await node.call(city, key)] == [None, "Oslo"]
    await node.evict(revoked.name)
    await trio.sleep(2)
    assert {await node.call(get, key) for key in KEYS} == {7}
    assert {await node.call(put, f"new{key}", 1) for key in KEYS} == {1}


async def test_a_pause_and_the_collection_of_tombstones_end_beside_a_revoked_node(cluster, teams):
    values = recipes.KeyValue("values", int, replicas=1)
    owners, _ = await with_revoked(cluster, teams, 2, values)
    node, revoking = owners[0].node, teams.text
    for text in (revoking.replace(f'"{OLD_ID}"', f'["{OLD_ID}", "{NEW_ID}"]'), revoking):
        teams.write(text)
        for one in owners:
            await one.node.reload()
        if text != revoking:  # correcting the file is enough for all keys to go on
            await values.put_many(node, dict.fromkeys(KEYS, 1))
            await values.delete_many(node, KEYS)
    owners[0].pause()
    await trio.sleep(3)
    owners[0].resume()
    assert 0 not in [await outcome(node.call(get, key)) for key in KEYS]
    await trio.sleep(200)
    assert len(cluster.running) == 3


async def test_a_block_of_own_waits_for_the_eviction_and_raises_nothing(cluster, teams):
    (owner,), revoked = await with_revoked(cluster, teams, 1, leaders := Service("leaders"))
    key = owned_by(owner.node, owner.name, service=leaders.name)[0]
    with trio.move_on_after(10) as waiting:
        await enter(owner.node.own(key, int, service=leaders.name))
    assert waiting.cancelled_caught
    await owner.node.evict(revoked.name)
    assert await outcome(enter(owner.node.own(key, int, service=leaders.name))) is None


async def test_no_block_of_a_recipe_waits_for_a_revoked_node(cluster, teams):
    made = news, room, values, locks = (
        recipes.Topics("news", str),
        recipes.Presence("room", str),
        recipes.KeyValue("values", int, replicas=1),
        recipes.Locks("locks", replicas=1),
    )
    (owner,), revoked = await with_revoked(cluster, teams, 1, *made)
    node = owner.node
    for key in KEYS[:4]:
        blocks = [news.subscribe(node, key), room.join(node, key, "ada", ""), room.watch(node, key)]
        for block in (*blocks, values.watch_prefix(node, key), locks.hold(node, key)):
            assert f"swimring evict {revoked.name}" in str(await outcome(enter(block), within=5))


@pytest.mark.parametrize("starts_alone", [False, True])
async def test_a_node_that_joins_with_another_run_by_reads_no_key_as_new(cluster, teams, starts_alone):
    owners = await filled(cluster, teams, 2)
    with cluster.isolate(owners) if starts_alone else nullcontext():
        other = await add(cluster, teams.with_file(teams["orders"], RUN_BY_ORDERS))
    await trio.sleep(90)
    assert len(other.node.members) == 3
    for key in KEYS:
        assert "swimring evict" in str(await outcome(other.node.call(get, key)))


async def test_the_planted_bug_of_passing_over_each_refused_member_is_caught(cluster, teams, monkeypatch):
    monkeypatch.setattr(RefusedMembers, "_has_no_copies", lambda *_: True)
    with pytest.raises(AssertionError, match="in '0'"):
        await test_a_node_that_joins_with_another_run_by_reads_no_key_as_new(cluster, teams, starts_alone=False)


async def test_the_keys_of_its_own_team_do_not_make_a_wrong_node_a_holder_of_copies(cluster, teams):
    (owner,) = await filled(cluster, teams, 1)
    wrong = await add(cluster, teams.unchecked("orders"), Service("orders"))
    async with wrong.node.own("cart", int, service="orders") as cart:
        await cart.checkpoint(1)
        await trio.sleep(5)
        assert {await outcome(owner.node.call(put, key, 1)) for key in owned_by(owner.node, owner.name)} == {1}


@pytest.mark.parametrize("more", [(), (shelves,)], ids=["same services", "a further service"])
async def test_a_new_id_that_one_file_lacks_loses_no_write(cluster, teams, more):
    teams.write(BOTH_IDS)
    (behind,) = await cluster.start(1, inventory, tls=teams.with_file(teams["inventory"], ACCESS))
    (owner,) = await filled(cluster, teams, 1)
    new = await add(cluster, teams.with_file(teams.issue("new", NEW_ID), BOTH_IDS), *more)
    written = [key for key in KEYS if await outcome(owner.node.call(put, key, 8)) == 8]
    await new.node.cordon()
    owner.crash()  # of some keys, only the new node has the last write
    await trio.sleep(30)
    found = [await outcome(behind.node.call(get, key)) for key in written]
    assert {one if isinstance(one, int) else f"swimring evict {new.name}" in str(one) for one in found} == {8, True}


async def test_a_member_whose_authority_was_removed_is_waited_for_only_a_while(cluster, teams, tmp_path):
    with allow("the nodes read their certificates from files"):
        (folder := tmp_path / "old").mkdir()
        old = Teams(folder)["inventory"]
        new_authority = teams["inventory"].ca.read_bytes()
        old.ca.write_bytes(both := new_authority + old.ca.read_bytes())
        teams["inventory"].ca.write_bytes(both)
    (forgotten,) = await cluster.start(1, inventory, tls=old)
    (owner,) = await filled(cluster, teams, 1)
    with allow("as above"):
        teams["inventory"].ca.write_bytes(new_authority)
    await owner.node.reload()
    await trio.sleep(1)
    for node, other in (owner.node, forgotten), (forgotten.node, owner):
        assert f"swimring evict {other.name}" in str(
            await outcome(node.call(get, owned_by(node, node.name)[0]), within=30)
        )
        assert "certificate" in str(await outcome(node.call(get, owned_by(node, other.name)[0])))


async def test_a_refusal_does_not_end_a_node_that_plans_jobs(cluster, teams):
    jobs = recipes.Schedule("jobs", replicas=1)

    async def job(run: recipes.Run) -> None:
        pass

    for key in KEYS:
        jobs.run(key, every=3600)(job)
    rules = '[services.jobs]\nrun_by = "inventory"\n'
    teams.write(ACCESS + rules)
    await filled(cluster, teams, 1, jobs)
    with cluster.latency(0.2, 0.2):
        new = teams.with_file(teams.issue("new", NEW_ID), BOTH_IDS + rules)
        (refused,) = await cluster.start(1, jobs, tls=new, gradual=False)
        await refused.node.cordon()  # its calls to itself go on to the node that refuses them
        await trio.sleep(20)
    assert len(cluster.running) == 2


# ------------------------------------------------------------------------------------------ the manual's procedures


async def test_a_service_passes_to_another_identity_without_a_lost_key(cluster, teams):
    owners = await filled(cluster, teams, 2)

    async def reload_all(text):
        teams.write(text)
        for one in cluster.running:
            await one.node.reload()

    await reload_all("enforce = false\n" + RUN_BY_ORDERS)
    for old in owners:
        (new,) = await cluster.start(1, inventory, tls=teams["orders"])
        await cluster.settled()
        await old.drain()
    await reload_all(RUN_BY_ORDERS)
    assert {await new.node.call(get, key) for key in KEYS} == {7}


async def test_a_run_that_is_stuck_at_a_refused_call_goes_on_by_a_retry(cluster, teams):
    sales = recipes.Workflows("sales", tries=2)

    @sales.workflow("sell")
    async def sell(run: WorkflowRun) -> int:
        return await run.call(put, "k", 1)

    right = ACCESS + '[services.sales]\nrun_by = "orders"\n'
    teams.write(right.replace('"put", ', ""))
    (owner,) = await cluster.start(1, inventory, tls=teams["inventory"])
    node = (await cluster.start(1, sales, tls=teams["orders"]))[0].node
    await cluster.settled()
    await sell.start(node, "s1")
    await trio.sleep(60)
    teams.write(right)
    await owner.node.reload()
    await trio.sleep(60)
    ((run_id, info),) = await collect(sales.runs(node, "stuck"))
    assert "orders may not call inventory/put" in info.problem
    await sales.retry(node, run_id)
    assert await sell.result(node, run_id) == 1
