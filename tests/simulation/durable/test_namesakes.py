"""Declarations whose predicates have one name, as lambdas do, share no expiry, no switch to durable and no search."""

from dataclasses import make_dataclass

import pytest
import trio

from swimring import Request, Service
from swimring.ownership.durable import expiry_watermarks
from tests.support.suite.tiers import all_but_first

HOUR, WEEK = 3600, 7 * 86_400
Session, Token, Login = (make_dataclass(name, [("user", str, "")]) for name in ("Session", "Token", "Login"))


class Program:
    """Each keyword is the prefix of some keys, with their class and further options."""

    def __init__(self, **declarations):
        self.app = app = Service("logins")
        self.owned = owned = {
            prefix: app.own_keys(
                kind, keys=lambda key, prefix=prefix: key.startswith(prefix), **{"durable": True, **options}
            )
            for prefix, (kind, options) in declarations.items()
        }

        @app.on("swap", once=True)
        async def swap(request: Request, user: str) -> str:
            state = owned[request.key[0]].of(request).state
            before, state.user = state.user, user
            return before

        self.swap = swap


def lasting(seconds, kind=Session, **options):
    return kind, {"forget_after": seconds, **options}


async def kept_after_a_deploy(cluster, before, after, *, upgrade=lambda: None):
    """Return the prefixes of the keys that have kept their state through three idle hours and a deploy."""
    old, new = Program(**before), Program(**after)
    [machine] = await cluster.start(1, old.app)
    for prefix in before:
        await machine.node.call(old.swap, prefix, "ada")
    await trio.sleep(3 * HOUR)
    await machine.drain()
    upgrade()
    [machine] = await cluster.start(1, new.app)
    return "".join([prefix for prefix in before if await machine.node.call(new.swap, prefix, "bob")])


DEPLOYS = [
    ({"s": lasting(HOUR), "t": lasting(None, Token)}, {"t": lasting(None, Token), "s": lasting(WEEK)}, "t"),
    ({"s": lasting(HOUR), "t": lasting(None)}, {"t": lasting(None), "s": lasting(HOUR)}, "t"),
    ({"s": lasting(HOUR), "t": lasting(WEEK)}, {"s": lasting(HOUR), "t": lasting(None)}, "t"),
    ({"s": lasting(HOUR), "t": lasting(None, Token)}, {"s": lasting(HOUR), "t": lasting(None)}, "t"),
    ({"s": lasting(HOUR), "t": lasting(HOUR)}, {"s": lasting(WEEK), "t": lasting(HOUR)}, ""),
    ({"s": lasting(HOUR), "t": lasting(HOUR, durable=False)}, {"s": lasting(WEEK, Login), "t": lasting(WEEK)}, ""),
    (
        {"s": lasting(HOUR), "t": lasting(None, durable=False)},
        {"s": lasting(WEEK), "t": lasting(None, durable=False)},
        "",
    ),
    # The manual's exception: nothing distinguishes these two after a deploy, so the expired session returns.
    ({"s": lasting(HOUR), "t": lasting(None)}, {"s": lasting(WEEK), "t": lasting(None)}, "st"),
]


@pytest.mark.parametrize(("before", "after", "kept"), all_but_first(pytest.mark.release, DEPLOYS))
async def test_a_key_expires_only_by_the_lifetime_of_its_own_declaration(cluster, before, after, kept):
    assert await kept_after_a_deploy(cluster, before, after) == kept


UPGRADES = [
    ({"s": lasting(HOUR), "t": lasting(WEEK)}, {"s": lasting(None), "t": lasting(WEEK)}, "st"),
    ({"s": lasting(HOUR), "t": lasting(None)}, {"s": lasting(HOUR), "t": lasting(None)}, "t"),
    (
        {"s": lasting(HOUR), "t": lasting(None, durable=False)},
        {"s": lasting(WEEK), "t": lasting(None, durable=False)},
        "",
    ),
    ({"s": lasting(HOUR), "t": lasting(None)}, {"s": lasting(HOUR, durable=False), "t": lasting(None)}, "t"),
]


@pytest.mark.parametrize(("before", "after", "kept"), all_but_first(pytest.mark.release, UPGRADES))
async def test_a_shared_watermark_of_release_0_13_counts_only_if_its_writer_is_known(
    cluster, monkeypatch, before, after, kept
):
    with monkeypatch.context() as earlier:
        earlier.setattr(expiry_watermarks, "_groups_of", lambda owned: {expiry_watermarks._key_of(owned): [owned]})
        assert await kept_after_a_deploy(cluster, before, after, upgrade=earlier.undo) == kept


async def test_one_node_with_a_mistyped_lifetime_expires_no_keys_of_a_namesake(cluster):
    right = Program(s=lasting(30), t=lasting(WEEK))
    [first] = await cluster.start(1, right.app)
    await first.node.call(right.swap, "t", "ada")
    await first.node.cordon()
    [mistyped] = await cluster.start(1, Program(s=lasting(30), t=lasting(30)).app)
    await trio.sleep(200)
    await mistyped.drain()
    await first.drain()
    await first.restart()
    assert await first.node.call(right.swap, "t", "bob") == "ada"


async def test_turning_durable_on_beside_a_durable_namesake_loses_no_write(cluster):
    old = Program(s=lasting(None), t=lasting(None, durable=False, replicas=1))
    new = Program(s=lasting(None), t=lasting(None, replicas=1))
    keys = [f"t{number}" for number in range(10)]
    [first] = await cluster.start(1, old.app)
    for key in keys:
        await first.node.call(old.swap, key, "ada")
    [second] = await cluster.start(1, new.app)
    await cluster.settled()
    assert [await second.node.call(new.swap, key, "bob") for key in keys] == ["ada"] * 10
    await second.drain()
    assert [await first.node.call(old.swap, key, "eve") for key in keys] == ["bob"] * 10


async def test_reordered_namesakes_begin_no_switch_to_durable(cluster, caplog):
    durable, in_memory = lasting(None), lasting(None, durable=False)
    await cluster.start(1, Program(s=durable, t=durable, u=in_memory).app)
    await cluster.start(1, Program(u=in_memory, s=durable, t=durable).app)
    await cluster.settled()
    assert not {"storage.mixed", "storage.ambiguous"} & {getattr(record, "event", "") for record in caplog.records}


async def test_a_search_returns_only_its_own_keys_and_the_node_names_the_namesakes(cluster, caplog):
    program = Program(s=lasting(None, find_by=["user"]), t=lasting(None, Token, find_by=["user"]))
    [machine] = await cluster.start(1, program.app)
    for key in ["s1", "s2", "s3", "t1", "t2"]:
        await machine.node.call(program.swap, key, "ada")
    found = await machine.node.find(program.owned["t"], {"user": "ada"}, limit=2)
    assert list(found.states) == ["t1", "t2"]
    assert await machine.node.count(program.owned["s"], {"user": "ada"}) == 3
    assert [getattr(record, "event", "") for record in caplog.records].count("storage.ambiguous") == 1
