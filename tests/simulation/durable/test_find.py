"""``find`` answers from indexes that are never stale, or does not answer."""

import enum
import re
from dataclasses import dataclass, field
from datetime import date

import pytest
import trio

from swimring import ConfigError, Request, Service, StateUnavailable, upgrade
from swimring.errors import StorageError, UnreadableValues
from swimring.observe import metrics
from swimring.ownership.durable import announcement
from swimring.ownership.queries import index_passes
from swimring.storage import Save, sql_records
from swimring.testing import open_sim_cluster, run_simulation
from swimring.testing.world.network.packet_faults import Latency
from swimring.testing.world.storage.database import SimulatedStorage, StorageTrouble
from tests.support.state.durable_chats import Chats, PlainStorage, simulate, start

KEYS = [f"k{number}" for number in range(12)]


class City(enum.Enum):
    OSLO = "oslo"
    ROME = "rome"


@dataclass
class Event:
    city: City = City.OSLO
    day: date | None = None
    seats: int = 0
    notes: str = ""

    @property
    def has_seats(self) -> bool:
        return self.seats > 0

    @property
    def share(self) -> float:
        return 1 / self.seats


class Shop:
    def __init__(self, find_by=("city", ("has_seats", "day")), kind=Event, **options):
        self.service = Service("shop")
        self.events = self.service.own_keys(kind, durable=True, find_by=find_by, **options)

        @self.service.on("put", once=True)
        async def put(request: Request, event: kind) -> None:
            request.own.state = event

        @self.service.on("in_city", idempotent=True)
        async def in_city(request: Request, city: City) -> list[str]:
            return [*(await request.node.find(self.events, {"city": city})).states]

        self.put, self.in_city = put, in_city


def in_cluster(scenario, seed=0):
    async def main():
        async with open_sim_cluster() as cluster:
            with trio.fail_after(10_000):
                await scenario(cluster)

    run_simulation(main, seed=seed)


async def keys(node, owned, *where, **options):
    return [*(await node.find(owned, *where, **options)).states]


def passes(cluster):
    return sum(one.node.ownership_statistics().storage.index_passes for one in cluster.running)


def test_a_search_is_a_range_of_an_index_and_sees_each_acknowledged_write(seed):
    async def scenario(cluster):
        shop = Shop()
        one, other = (started.node for started in await start(cluster, shop, 2))
        (outside,) = await cluster.start(1, Service("gateway"))
        await cluster.settled()
        for key, day, seats in (("a", 3, 1), ("b", 1, 1), ("c", 2, 0), ("d", 3, 9), ("e", None, 1)):
            await one.call(
                shop.put, key, Event(City.ROME if key < "c" else City.OSLO, day and date(2030, 1, day), seats)
            )
        for node in (one, other, outside.node):
            free = node, shop.events, {"has_seats": True}
            assert await keys(node, shop.events, {"city": City.OSLO}) == ["c", "d", "e"]
            assert await keys(*free, order="day") == ["e", "b", "a", "d"]
            assert await keys(*free, order="-day", start=date(2030, 1, 1)) == ["d", "a", "b"]
            assert await keys(*free, order="day", stop=date(2030, 1, 3)) == ["b"]
            assert await keys(node, shop.events, {"day": None, "has_seats": True}) == ["e"]
            assert await keys(node, shop.events, order="-city", limit=1) == ["b"]
        after = (await one.find(shop.events, {"has_seats": True}, order="day", limit=2)).after
        assert await keys(*free, order="day", start=date(2030, 1, 2), after=after) == ["a", "d"]  # bounds may move
        for where in {"has_seats": False}, {"city": City.OSLO}:
            with pytest.raises(ConfigError, match="with the same conditions"):
                await one.find(shop.events, where, after=after)
        await one.call(shop.put, "c", Event(City.ROME, seats=2))
        assert (await other.find(shop.events, {"city": "rome"})).states["c"] == Event(City.ROME, seats=2)
        assert await other.call(shop.in_city, "x", City.OSLO) == ["d", "e"]

    in_cluster(scenario, seed)


@pytest.mark.parametrize("order", ["city", "-city"])
def test_pages_are_full_although_their_states_fill_several_messages(order):
    async def scenario(cluster):
        shop = Shop()
        node = (await start(cluster, shop))[0].node
        for key in KEYS:
            await node.call(shop.put, key, Event(notes="x" * 400_000))
        pages = [await node.find(shop.events, order=order, limit=5)]
        while pages[-1].after is not None:
            pages.append(await node.find(shop.events, order=order, limit=5, after=pages[-1].after))
        assert [len(page.states) for page in pages] == [5, 5, 2]
        assert [key for page in pages for key in page.states] == sorted(KEYS, reverse=order == "-city")

    in_cluster(scenario)


def test_deleted_and_expired_keys_are_not_found():
    async def scenario(cluster, chats, node):
        for key in ("deleted", "expired", "used"):
            await node.call(chats.name, key, "ada")
        await node.call(chats.delete, "deleted")
        assert await keys(node, chats.keys, {"user": "ada"}) == ["expired", "used"]
        for _ in range(5):
            await trio.sleep(10)
            await node.call(chats.read, "used")
        assert await keys(node, chats.keys, {"user": "ada"}, limit=1) == ["used"]

    simulate(scenario, forget_after=20)


def test_a_state_whose_property_raises_is_saved_and_is_missing_only_in_its_own_indexes(caplog):
    async def scenario(cluster):
        shop = Shop(find_by=["share", "city"])
        node = (await start(cluster, shop))[0].node
        for key, seats in (("a", 2), ("b", 2), ("b", 0)):
            await node.call(shop.put, key, Event(seats=seats))
        assert await keys(node, shop.events, {"share": 0.5}) == ["a"]
        assert await keys(node, shop.events, order="city") == ["a", "b"]
        families = metrics._storage(node.ownership_statistics().storage)
        values = {sample.name: sample.value for family in families for sample in family.samples}
        assert values["swimring_unindexed_states_total"] == values["swimring_index_passes_total"] == 1
        assert values["swimring_incomplete_indexes"] == values["swimring_record_edits_total"] == 0
        assert sorted([key async for key in node.keys(shop.events)]) == ["a", "b"]

    in_cluster(scenario)
    assert [record.event for record in caplog.records if "'b'" in record.getMessage()] == ["find.unindexed"]


def test_a_pass_mends_the_rows_that_release_0_4_has_left_out_when_its_last_node_has_left(monkeypatch):
    async def scenario(cluster):
        old, new = Shop(find_by=["share", "city"]), Shop(find_by=["share", "city"])
        entries = old.events.indexes.entries
        monkeypatch.setattr(old.events.indexes, "entries", lambda state, key, _on_failure: entries(state, key))
        view_of = announcement.view_of
        for module in (announcement, index_passes):
            monkeypatch.setattr(module, "view_of", lambda owned: "0.4" if owned is old.events else view_of(owned))
        (first,) = await start(cluster, old)
        await first.node.call(old.put, "sold out", Event(seats=0))
        await trio.sleep(100)
        (second,) = await start(cluster, new)
        assert await keys(second.node, new.events, order="city") == []
        await first.drain()
        await trio.sleep(5)
        assert await keys(second.node, new.events, order="city") == ["sold out"]

    in_cluster(scenario)


@pytest.mark.parametrize("order", ["city", "-city"])
def test_the_requests_of_a_search_do_not_grow_with_the_expired_keys(order, monkeypatch):
    async def scenario(cluster):
        shop, requests = Shop(forget_after=600), []
        node = (await start(cluster, shop))[0].node
        for key in ("a", "z"):
            await node.call(shop.put, key, Event())
        await node.find(shop.events, order=order)
        row, added = cluster.database.rows["shop", b"a"], 0
        for expired in (30, 3_000):
            for key in (b"k%d" % number for number in range(added, expired)):
                entries = shop.events.indexes.entries(Event(), key)
                old = {"content": row.content, "age": 7_200, "entries": entries, "may_insert": True}
                cluster.database.save(Save(key=("shop", key), fence=row.fence, sequence=1, **old))
            before, added = node.ownership_statistics().storage.statements["find"].batches, expired
            assert sorted(await keys(node, shop.events, order=order, limit=2)) == ["a", "z"]
            requests.append(node.ownership_statistics().storage.statements["find"].batches - before)
        assert requests == [1, 1]
        monkeypatch.setattr(sql_records, "WINDOW", 700)  # a statement steps over no more
        assert sorted(await keys(node, shop.events, order=order, limit=2)) == ["a", "z"]

    in_cluster(scenario)


def test_a_full_last_page_has_no_after_and_a_count_reads_no_state():
    async def scenario(cluster):
        shop, columns = Shop(), set()
        node = (await start(cluster, shop))[0].node
        (outside,) = await cluster.start(1, Service("gateway"))
        await cluster.settled()
        for key in KEYS:
            await node.call(shop.put, key, Event(City.ROME if key < "k4" else City.OSLO))
        first = await node.find(shop.events, order="city", limit=6)
        last = await node.find(shop.events, order="city", limit=6, after=first.after)
        assert (sorted([*first.states, *last.states]), last.after) == (sorted(KEYS), None)
        cluster.database._connection.set_authorizer(lambda _action, _table, column, *_: columns.add(column) or 0)
        for caller in (node, outside.node):
            assert await caller.count(shop.events, {"city": City.ROME}) == 6
            assert await caller.count(shop.events, order="city", start="p") == 6
            assert await caller.count(shop.events, limit=5) == 5
        assert ("entry" in columns, "content" in columns) == (True, False)

    in_cluster(scenario)


def test_a_count_without_a_limit_has_the_keys_of_all_pages():
    async def scenario(cluster):
        shop = Shop()
        node = (await start(cluster, shop))[0].node
        await node.at_once(200).call_many(shop.put, [f"k{number}" for number in range(1001)], Event(City.ROME))
        await node.call(shop.put, "other", Event(City.OSLO))
        assert await node.count(shop.events, {"city": City.ROME}) == 1001
        assert await node.count(shop.events, order="-city") == 1002
        assert await node.count(shop.events, limit=1000) == 1000

    in_cluster(scenario)


def test_unreadable_states_are_named_and_the_search_goes_on_behind_them():
    async def scenario(cluster):
        shop, database = Shop(), cluster.database
        node = (await start(cluster, shop))[0].node
        for key in "abcde":
            await node.call(shop.put, key, Event())
        await trio.sleep(100)
        row = database.rows["shop", b"b"]
        for key, content in [(b"b", row.content.replace(b"oslo", b"bern")), (b"c", b"\x02later")]:
            database._connection.execute("UPDATE swimring_states SET content = ? WHERE key = ?", (content, key))
        with pytest.raises(UnreadableValues, match="in shop, key 'b' and 1 more cannot be read") as caught:
            await node.find(shop.events, order="city", limit=4)
        error = caught.value
        assert (error.readable, [*error.reasons]) == ({"a": Event(), "d": Event()}, ["b", "c"])
        assert ("bern" in error.reasons["b"], "damaged" in error.reasons["c"]) == (True, True)
        assert await keys(node, shop.events, order="city", after=error.after) == ["e"]

    in_cluster(scenario)


def test_each_own_keys_of_a_service_that_is_added_later_has_its_own_indexes():
    async def scenario(cluster):
        old, new = Shop(find_by=()), Shop(keys=re.compile("^a"))
        others = new.service.own_keys(Event, durable=True, keys=re.compile("^b"), find_by=["city"])
        (first,) = await start(cluster, old)
        for key in ("a1", "b1"):
            await first.node.call(old.put, key, Event())
        await first.drain()
        node = (await cluster.start(1, Service("gateway")))[0].node
        await node.add_service(new.service)
        await node.call(new.put, "b2", Event())
        assert [await keys(node, one, {"city": "oslo"}) for one in (new.events, others)] == [["a1"], ["b1", "b2"]]

    in_cluster(scenario)


def test_a_search_passes_no_middleware():
    async def scenario(cluster):
        shop, seen = Shop(), []

        async def note(request, call_next):
            seen.append(request.message["cmd"])
            return await call_next(request)

        shop.service.middleware(note)
        node = (await start(cluster, shop))[0].node
        await node.call(shop.put, "a", Event())
        assert (await keys(node, shop.events, order="city"), seen) == (["a"], ["put"])

    in_cluster(scenario)


# -------------------------------------------------------------------------------------------------- complete indexes


async def start_old(cluster, old):
    (started,) = await start(cluster, old, storage=PlainStorage(cluster.database.connect("old")))
    return started


async def name_all(node, chats, user):
    for key in KEYS:
        await node.call(chats.name, key, user)


def test_a_search_names_the_member_that_lacks_its_index_and_waits_until_that_is_gone(seed):
    async def scenario(cluster):
        old, new = Chats(records=False, find_by=()), Chats()
        node = (await start(cluster, new, 2))[1].node
        await name_all(node, new, "ada")
        assert await keys(node, new.keys, {"user": "ada"}) == sorted(KEYS)
        lacking = await start_old(cluster, old)
        await name_all(node, new, "bob")
        began = trio.current_time()
        with pytest.raises(StateUnavailable, match=f"by user yet: {lacking.name} does not declare"):
            await node.find(new.keys, {"user": "bob"})
        assert 29 < trio.current_time() - began < 32
        assert node.ownership_statistics().storage.incomplete_indexes == 2
        with trio.fail_after(2), pytest.raises(StateUnavailable, match=lacking.name):
            await node.find(new.keys, {"user": "bob"})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lacking.drain)
            assert await keys(node, new.keys, {"user": "bob"}) == sorted(KEYS)
        assert await keys(node, new.keys, {"user": "ada"}) == []

    in_cluster(scenario, seed)


def test_a_member_that_lacks_the_index_counts_while_it_is_dead_until_it_is_evicted():
    async def scenario(cluster):
        old, new = Chats(records=False, find_by=()), Chats()
        node = (await start(cluster, new, 2))[0].node
        lacking = await start_old(cluster, old)
        with cluster.isolate(lacking):
            await trio.sleep(30)
            await name_all(lacking.node, old, "bob")
            with trio.fail_after(5), pytest.raises(StateUnavailable, match=f"swimring evict {lacking.name}"):
                await node.find(new.keys, {"user": "bob"})
            lacking.crash()
        await node.evict(lacking.name)
        assert await keys(node, new.keys, {"user": "bob"}) == sorted(KEYS)

    in_cluster(scenario)


def test_an_index_that_all_members_have_stays_usable_while_another_is_rolled_in():
    async def scenario(cluster):
        old, new = Chats(find_by=["user"]), Chats()
        await start(cluster, old)
        node = (await start(cluster, new))[0].node
        await name_all(node, new, "ada")
        assert await keys(node, new.keys, {"user": "ada"}) == sorted(KEYS)
        with trio.fail_after(1), pytest.raises(StateUnavailable):
            await node.find(new.keys, {"is_long": False})

    in_cluster(scenario)


def test_an_index_is_repaired_after_an_older_program_has_run_in_between():
    async def scenario(cluster):
        old, new = Chats(records=False, find_by=()), Chats()
        (first,) = await start(cluster, new)
        await name_all(first.node, new, "ada")
        await trio.sleep(70)
        await first.drain()
        second = await start_old(cluster, old)
        await name_all(second.node, old, "bob")
        await second.drain()
        (third,) = await start(cluster, new)
        assert await keys(third.node, new.keys, {"user": "bob"}) == sorted(KEYS)

    in_cluster(scenario)


def test_one_node_makes_two_passes_and_a_rolling_restart_makes_none(seed):
    async def scenario(cluster):
        chats = Chats()
        nodes = await start(cluster, chats, 3)
        await name_all(nodes[0].node, chats, "ada")
        await trio.sleep(130)
        assert [one.node.ownership_statistics().storage.index_passes for one in nodes] == [2, 0, 0]
        for one in nodes:
            await one.drain()
            await one.restart()
            await cluster.settled()
            assert await keys(one.node, chats.keys, {"user": "ada"}) == sorted(KEYS)
        await trio.sleep(70)
        assert passes(cluster) == 0

    in_cluster(scenario, seed)


def test_a_save_of_an_older_program_that_arrives_behind_the_pass_is_indexed_a_minute_later():
    async def scenario(cluster):
        old, new = Chats(records=False, find_by=()), Chats()
        (first,) = await start(cluster, new)
        await trio.sleep(70)
        lacking = await start_old(cluster, old)
        key = next(key for key in KEYS if cluster.owner_of(key, "chats") is lacking)
        await first.node.call(new.name, key, "ada")
        with cluster.database.inject(StorageTrouble(latency=Latency(low=40, high=40)), ["old"]), trio.move_on_after(1):
            await lacking.node.call(old.name, key, "bob")
        lacking.crash()
        await first.node.evict(lacking.name)
        assert await keys(first.node, new.keys, {"user": "ada"}) == [key]
        await trio.sleep(65)
        assert await keys(first.node, new.keys, {"user": "bob"}) == [key]

    in_cluster(scenario)


def test_keys_that_were_in_memory_are_found_after_the_roll_that_turns_durable_on():
    async def scenario(cluster):
        old, new = Chats(durable=False, records=False, find_by=(), replicas=1), Chats(replicas=1)
        (first,) = await start(cluster, old)
        await name_all(first.node, old, "ada")
        (second,) = await start(cluster, new)
        await first.drain()
        with pytest.raises(StateUnavailable, match="from memory"):
            await second.node.find(new.keys, {"user": "ada"})
        await trio.sleep(20)
        assert await keys(second.node, new.keys, {"user": "ada"}) == sorted(KEYS)

    in_cluster(scenario)


@pytest.mark.parametrize("is_nested", [False, True])
def test_an_upgrade_of_the_class_makes_a_new_index(is_nested):
    def program(price_class):
        @dataclass
        class Offer:
            price: price_class = field(default_factory=price_class)

            @property
            def amount(self):
                return self.price.amount

        return Shop(find_by=["amount"], kind=Offer if is_nested else price_class), Offer

    @dataclass
    class InCents:
        amount: int = 0

    @upgrade(2, lambda old: {"amount": old["amount"] // 100})
    @dataclass
    class InEuros:
        amount: int = 0

    async def scenario(cluster):
        (old, offer), (new, _) = program(InCents), program(InEuros)
        (first,) = await start(cluster, old)
        await first.node.call(old.put, "a", offer(InCents(500)) if is_nested else InCents(500))
        await first.drain()
        node = (await start(cluster, new))[0].node
        assert [await keys(node, new.events, {"amount": amount}) for amount in (5, 500)] == [["a"], []]
        with trio.fail_after(1), pytest.raises(StateUnavailable, match="same upgrades"):
            await node.find(old.events, {"amount": 500})

    in_cluster(scenario)


@pytest.mark.parametrize("keeps_indexes", [True, False])
def test_searches_go_on_during_the_roll_of_an_upgrade_that_keeps_the_indexes(keeps_indexes):
    def renamed(old, new):
        return lambda fields: {new if name == old else name: value for name, value in fields.items()}

    @upgrade(2, renamed("notes", "remarks"), down=renamed("remarks", "notes"), keeps_indexes=keeps_indexes)
    @dataclass
    class Renamed:
        city: City = City.OSLO
        remarks: str = ""

    async def scenario(cluster):
        old, new = Shop(find_by=["city"]), Shop(find_by=["city"], kind=Renamed)
        (first,) = await start(cluster, old)
        await first.node.call(old.put, "a", Event(notes="late"))
        assert await keys(first.node, old.events, order="city") == ["a"]
        (second,) = await start(cluster, new)
        if keeps_indexes:
            assert (await second.node.find(new.events, order="city")).states == {"a": Renamed(remarks="late")}
            assert await keys(first.node, old.events, order="city") == ["a"]
            return
        with pytest.raises(StateUnavailable, match=f"{first.name} lacks an @upgrade .* keeps_indexes=True"):
            await second.node.within(2).find(new.events, order="city")
        with pytest.raises(StateUnavailable, match="a later @upgrade of the state, update this node"):
            await first.node.within(2).find(old.events, order="city")

    in_cluster(scenario)


# ------------------------------------------------------------------------------------------------------------ bad input


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"find_by": ["city"], "durable": False}, "add durable=True"),
        ({"find_by": "city"}, "a list of up to 8"),
        ({"find_by": ["city"] * 9}, "a list of up to 8"),
        ({"find_by": [("city", "day", "seats", "notes", "share")]}, "tuples of up to 4"),
        ({"find_by": [()]}, "tuples of up to 4"),
        ({"find_by": [("day", "day")]}, "each attribute once"),
        ({"find_by": ["town"]}, "Event has no such attribute"),
    ],
)
def test_a_wrong_declaration_is_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        Service("shop").own_keys(Event, **{"durable": True, **options})


@pytest.mark.parametrize(
    ("where", "options", "message"),
    [
        ({"day": None}, {}, r"needs an index that begins with \('day',\)"),
        ({"city": "oslo"}, {"order": "day"}, r"begins with \('city', 'day'\)"),
        ({"has_seats": True}, {"start": 1}, "name the field"),
        ({"city": ["oslo"]}, {}, "find_by: city"),
        ({}, {"limit": 1_001}, "from 1 to 1000"),
        ({}, {"after": "no cursor!"}, "of the last page"),
        ({}, {"after": "xx"}, "of the last page"),
    ],
)
def test_a_wrong_search_is_refused(where, options, message):
    async def scenario(cluster):
        shop = Shop()
        with pytest.raises(ConfigError, match=message):
            await (await start(cluster, shop))[0].node.find(shop.events, where, **options)

    in_cluster(scenario)


def test_no_search_of_any_node_waits_for_the_walk_over_the_records(monkeypatch):
    async def read_for_a_minute(storage, service, after):
        places.append(after)
        await trio.sleep(1)
        return [], (b"%d" % len(places) if len(places) < 60 else None)

    async def scenario(cluster, chats, node):
        for one in cluster.nodes:
            assert (await one.node.within(3).find(chats.keys, {"user": "ada"})).states == {}
            assert one.node.statistics().ownership.storage.index_passes == 0
        await trio.sleep(40)
        assert places.count(None) == 1

    places = []
    monkeypatch.setattr(SimulatedStorage, "read_lives", read_for_a_minute)
    simulate(scenario, nodes=2)


def test_a_backfill_goes_on_where_a_statement_has_failed(monkeypatch):
    async def fail_every_third(storage, service, indexes, after, read=SimulatedStorage.read_unindexed):
        places.append(after)
        if len(places) % 3 == 0:
            raise StorageError(storage.name, "no answer")
        return await read(storage, service, indexes, after)

    async def scenario(cluster, chats, node):
        for key in KEYS:
            await node.call(chats.name, key, "ada")
        await cluster.nodes[0].drain()
        monkeypatch.setattr(sql_records, "WINDOW", 1)
        monkeypatch.setattr(SimulatedStorage, "read_unindexed", fail_every_third)
        (new,) = await start(cluster, indexed := Chats())
        assert sorted((await new.node.within(30).find(indexed.keys, {"user": "ada"})).states) == sorted(KEYS)
        assert len(places) > 6
        assert places.count(None) == 1

    places = []
    simulate(scenario, find_by=())
